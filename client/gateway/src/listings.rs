//! The handlers of ListObjects, ListObjectsV2, ListObjectVersions and ListBuckets.

use crate::access::AccessRight;
use crate::error::{from_client_error, is_not_found};
use crate::get::NULL_VERSION_ID;
use crate::headers::{etag_of, saturating_i64, timestamp, to_s3_etag};
use crate::keys::is_valid_file_name;
use crate::list::{self, EntriesAndNextCursor, FolderReader, ListQuery, ListingPage};
use crate::read::object_size_bytes;
use crate::tree::S3RequestHandler;
use ebb_client::{Attr, FileKind, InodeId};
use ebb_http::url::url_encode;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use s3s::dto::*;
use s3s::{S3Result, s3_error};

/// Maximum number of entries in one page of a listing, as in S3.
const ENTRIES_PER_PAGE_MAX: i32 = 1_000;
/// Maximum number of buckets in one page of ListBuckets.
const BUCKETS_PER_PAGE_MAX: i32 = 10_000;

pub(crate) fn page_size(asked: Option<i32>) -> S3Result<usize> {
    usize::try_from(asked.unwrap_or(ENTRIES_PER_PAGE_MAX).min(ENTRIES_PER_PAGE_MAX))
        .map_err(|_| s3_error!(InvalidArgument, "the page size is negative"))
}

/// URL-encodes the keys and prefixes of a listing, if the client asked for that.
#[derive(Clone, Copy)]
pub(crate) struct OptionalUrlEncoder(bool);

impl OptionalUrlEncoder {
    pub(crate) fn new(encoding: Option<&EncodingType>) -> Self {
        Self(encoding.is_some_and(|e| e.as_str() == EncodingType::URL))
    }

    pub(crate) fn encode(self, text: Option<&str>) -> Option<String> {
        text.map(|text| if self.0 { url_encode(text) } else { text.to_owned() })
    }

    pub(crate) fn encode_prefixes(self, common_prefixes: &[String]) -> Option<Vec<CommonPrefix>> {
        Some(
            common_prefixes
                .iter()
                .map(|group| CommonPrefix { prefix: self.encode(Some(group)) })
                .collect(),
        )
    }

    fn encode_objects(
        self,
        page: &ListingPage,
        owner: Option<Owner>,
    ) -> impl Iterator<Item = Object> {
        page.objects.iter().map(move |(key, attr)| Object {
            key: self.encode(Some(key)),
            e_tag: Some(to_s3_etag(etag_of(attr))),
            size: Some(saturating_i64(object_size_bytes(attr))),
            last_modified: Some(timestamp(attr.mtime)),
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            owner: owner.clone(),
            ..Object::default()
        })
    }
}

/// Makes the query for a request's page, which begins after the key or common prefix `marker`.
pub(crate) fn list_query<'a>(
    prefix: &'a Option<String>,
    delimiter: &'a Option<String>,
    max_keys: Option<i32>,
    marker: &str,
) -> S3Result<ListQuery<'a>> {
    let [prefix, delimiter] = [prefix, delimiter].map(|text| text.as_deref().unwrap_or_default());
    let max_keys = page_size(max_keys)?;
    let query = ListQuery { prefix, delimiter, start_after: Vec::new(), max_keys };
    Ok(ListQuery { start_after: query.next_start_after(marker), ..query })
}

/// The folders of a bucket, as a caller sees them.
struct AccessCheckedFolderReader<'a>(&'a S3RequestHandler, &'a str);

impl FolderReader for AccessCheckedFolderReader<'_> {
    async fn list_entries(
        &self,
        key: &str,
        dir: InodeId,
        after: &[u8],
        limit: usize,
    ) -> S3Result<EntriesAndNextCursor> {
        let (mut names, top) = self.0.gateway.bucket_mapper.root_folder_and_key_prefix(self.1);
        let below = key.strip_prefix(top).unwrap_or_default();
        names.extend(below.split_terminator('/').map(str::to_owned));
        self.0.list_visible_entries(&names, dir, after, limit).await
    }

    async fn dir_marker_attr(&self, dir: &Attr) -> S3Result<Option<Attr>> {
        let Self(handler, _) = self;
        if handler.caller.check_right(dir, AccessRight::Read).is_err() {
            return Ok(None);
        }
        if !dir.is_dir_without_s3_marker {
            return Ok(Some(dir.clone()));
        }
        // `dir` says that the folder has no directory marker object (the empty object `folder/`),
        // but `dir` may be outdated. Reading the folder's entries may just have made the cluster
        // list the folder in S3 for the first time, and find a marker object. So fetch the
        // attributes again.
        match handler.getattr(dir.inode).await {
            Err(e) if is_not_found(&e) => Ok(None),
            dir => {
                Ok(Some(dir.map_err(from_client_error)?)
                    .filter(|dir| !dir.is_dir_without_s3_marker))
            }
        }
    }
}

impl S3RequestHandler {
    pub(crate) fn caller_as_s3_owner(&self) -> Owner {
        Owner {
            display_name: Some(self.caller.name.to_string()),
            id: Some(self.caller.name.to_string()),
        }
    }

    /// Returns up to `limit` entries after the name `after` in the folder `dir`, whose path is
    /// `names`. If the folder is above the caller's volumes, returns only the entries that lead to
    /// those volumes.
    async fn list_visible_entries(
        &self,
        names: &[String],
        dir: InodeId,
        after: &[u8],
        limit: usize,
    ) -> S3Result<EntriesAndNextCursor> {
        if let Some(allowed) = self.caller.dir_entries_leading_to_token_volumes(names) {
            let mut rest = allowed.into_iter().filter(|name| name.as_bytes() > after);
            let (mut entries, mut last) = (Vec::new(), None);
            for name in rest.by_ref().take(limit) {
                let found = self.lookup(dir, name.as_bytes()).await?;
                entries.extend(found.map(|attr| (name.clone(), attr)));
                last = Some(name.as_bytes().to_vec());
            }
            return Ok((entries, rest.next().and(last)));
        }
        let (entries, end) = match self
            .call_leader_with_user_permit(self.fs.readdir_with_partial_attrs(
                dir,
                after,
                limit as u32,
            ))
            .await
        {
            Err(e) if is_not_found(&e) => Default::default(),
            page => page.map_err(from_client_error)?,
        };
        let next = entries.last().filter(|_| !end).map(|entry| entry.name.clone());
        let seen = entries
            .into_iter()
            .filter(|e| self.caller.check_right(&e.attr, AccessRight::Read).is_ok());
        let named = seen.filter_map(|e| Some((String::from_utf8(e.name).ok()?, e.attr)));
        Ok((named.collect(), next))
    }

    /// Resolves the folder at the path `names` for a listing; `None` if it doesn't exist. Fails
    /// unless the folder is in one of the caller's volumes, or above such a volume.
    async fn resolve_folder_to_list(
        &self,
        names: &[String],
        bucket_depth: usize,
    ) -> S3Result<Option<Attr>> {
        if self
            .caller
            .dir_entries_leading_to_token_volumes(names)
            .is_none_or(|allowed| allowed.is_empty() && !names.is_empty())
        {
            let folders = self.resolve_folders(names, bucket_depth, AccessRight::Read).await?;
            return Ok((folders.ancestor_inodes.len() == names.len())
                .then_some(folders.deepest_existing_dir));
        }
        self.fs.resolve(names.join("/").as_bytes()).await.map(Some).map_err(from_client_error)
    }

    pub(crate) async fn check_bucket_accessible(&self, bucket: &str) -> S3Result<()> {
        let (names, _) = self.gateway.bucket_mapper.root_folder_and_key_prefix(bucket);
        self.resolve_folder_to_list(&names, names.len()).await.map(drop)
    }

    async fn list_objects_page(&self, bucket: &str, query: ListQuery<'_>) -> S3Result<ListingPage> {
        let _permit = self.caller.listing_permit().await;
        let (mut names, top) = self.gateway.bucket_mapper.root_folder_and_key_prefix(bucket);
        let bucket_depth = names.len();
        let below = query.prefix.strip_prefix(top).unwrap_or_default();
        let dirs = &below[..below.rfind('/').map_or(0, |slash| slash + 1)];
        names.extend(dirs.split_terminator('/').map(str::to_owned));
        if !names.iter().all(|name| is_valid_file_name(name))
            || names.first().is_some_and(|first| first.as_bytes() == RESERVED_DIR_NAME)
        {
            return self.check_bucket_accessible(bucket).await.map(|()| ListingPage::default());
        }
        let Some(dir) = self.resolve_folder_to_list(&names, bucket_depth).await? else {
            return Ok(ListingPage::default());
        };
        list::list_page(
            &AccessCheckedFolderReader(self, bucket),
            format!("{top}{dirs}"),
            dir,
            dirs.is_empty(),
            query,
        )
        .await
    }

    pub(crate) async fn list_v2(&self, input: ListObjectsV2Input) -> S3Result<ListObjectsV2Output> {
        let marker = input.start_after.as_deref().unwrap_or_default();
        let mut query = list_query(&input.prefix, &input.delimiter, input.max_keys, marker)?;
        if let Some(token) = input.continuation_token.as_deref().filter(|token| !token.is_empty()) {
            let last = hex::decode(token).ok().and_then(|last| String::from_utf8(last).ok());
            let why = || s3_error!(InvalidArgument, "not a continuation token of a gateway");
            query.start_after = query.next_start_after(&last.ok_or_else(why)?);
        }
        let (max, encoder) =
            (query.max_keys as i32, OptionalUrlEncoder::new(input.encoding_type.as_ref()));
        let page = self.list_objects_page(&input.bucket, query).await?;
        let owner = (input.fetch_owner == Some(true)).then(|| self.caller_as_s3_owner());
        Ok(ListObjectsV2Output {
            key_count: Some((page.objects.len() + page.common_prefixes.len()) as i32),
            contents: Some(encoder.encode_objects(&page, owner).collect()),
            common_prefixes: encoder.encode_prefixes(&page.common_prefixes),
            is_truncated: Some(page.truncated_after.is_some()),
            next_continuation_token: page.truncated_after.map(hex::encode),
            max_keys: Some(max),
            prefix: encoder.encode(input.prefix.as_deref().or(Some(""))),
            delimiter: encoder.encode(input.delimiter.as_deref().filter(|d| !d.is_empty())),
            start_after: encoder.encode(input.start_after.as_deref()),
            name: Some(input.bucket),
            continuation_token: input.continuation_token,
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    pub(crate) async fn list_v1(&self, input: ListObjectsInput) -> S3Result<ListObjectsOutput> {
        let marker = input.marker.as_deref().unwrap_or_default();
        let query = list_query(&input.prefix, &input.delimiter, input.max_keys, marker)?;
        let (max, encoder) =
            (query.max_keys as i32, OptionalUrlEncoder::new(input.encoding_type.as_ref()));
        let page = self.list_objects_page(&input.bucket, query).await?;
        Ok(ListObjectsOutput {
            contents: Some(
                encoder.encode_objects(&page, Some(self.caller_as_s3_owner())).collect(),
            ),
            common_prefixes: encoder.encode_prefixes(&page.common_prefixes),
            is_truncated: Some(page.truncated_after.is_some()),
            next_marker: encoder.encode(page.truncated_after.as_deref()),
            max_keys: Some(max),
            prefix: encoder.encode(input.prefix.as_deref().or(Some(""))),
            delimiter: encoder.encode(input.delimiter.as_deref().filter(|d| !d.is_empty())),
            marker: encoder.encode(Some(marker)),
            name: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    /// Handles ListObjectVersions. Each object is listed with a single version, for tools that
    /// empty a bucket by deleting all versions.
    pub(crate) async fn list_versions(
        &self,
        input: ListObjectVersionsInput,
    ) -> S3Result<ListObjectVersionsOutput> {
        let marker = input.key_marker.as_deref().unwrap_or_default();
        let query = list_query(&input.prefix, &input.delimiter, input.max_keys, marker)?;
        let (max, encoder) =
            (query.max_keys as i32, OptionalUrlEncoder::new(input.encoding_type.as_ref()));
        let page = self.list_objects_page(&input.bucket, query).await?;
        let versions =
            encoder.encode_objects(&page, Some(self.caller_as_s3_owner())).map(|object| {
                let Object { key, e_tag, size, last_modified, owner, .. } = object;
                let (is_latest, version_id) = (Some(true), Some(NULL_VERSION_ID.into()));
                ObjectVersion {
                    key,
                    e_tag,
                    size,
                    last_modified,
                    owner,
                    is_latest,
                    version_id,
                    ..Default::default()
                }
            });
        Ok(ListObjectVersionsOutput {
            versions: Some(versions.collect()),
            common_prefixes: encoder.encode_prefixes(&page.common_prefixes),
            is_truncated: Some(page.truncated_after.is_some()),
            next_key_marker: encoder.encode(page.truncated_after.as_deref()),
            next_version_id_marker: page.truncated_after.map(|_| NULL_VERSION_ID.into()),
            max_keys: Some(max),
            prefix: encoder.encode(input.prefix.as_deref().or(Some(""))),
            delimiter: encoder.encode(input.delimiter.as_deref().filter(|d| !d.is_empty())),
            key_marker: encoder.encode(Some(marker)),
            version_id_marker: input.version_id_marker,
            name: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    /// Handles ListBuckets. Lists the cluster's own bucket, and each top-level folder that the
    /// caller may see and whose name is a valid bucket name.
    pub(crate) async fn list_buckets(
        &self,
        input: ListBucketsInput,
    ) -> S3Result<ListBucketsOutput> {
        let max = input.max_buckets.unwrap_or(BUCKETS_PER_PAGE_MAX).clamp(1, BUCKETS_PER_PAGE_MAX)
            as usize;
        let after = input.continuation_token.unwrap_or_default();
        let (own, prefix) = (
            &self.gateway.bucket_mapper.backing_bucket_name,
            input.prefix.as_deref().unwrap_or_default(),
        );
        let is_asked = |name: &String| *name > after && name.starts_with(prefix);
        let root = self.fs.getattr(InodeId::ROOT).await.map_err(from_client_error)?;
        let mut found = Vec::from_iter(is_asked(own).then(|| (own.clone(), root)));
        let mut next = Some(after.clone().into_bytes());
        while let Some(from) = next.take().filter(|_| found.len() <= max + 1) {
            let entries;
            (entries, next) = self
                .list_visible_entries(&[], InodeId::ROOT, &from, ENTRIES_PER_PAGE_MAX as usize)
                .await?;
            found.extend(entries.into_iter().filter(|(name, attr)| {
                let is_bucket =
                    attr.kind == FileKind::Directory && s3s::path::check_bucket_name(name);
                is_bucket && name != own && is_asked(name)
            }));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        let continuation_token = (found.len() > max).then(|| found[max - 1].0.clone());
        let buckets = found.into_iter().take(max).map(|(name, attr)| Bucket {
            name: Some(name),
            // Report the folder's atime as the bucket's creation date: no read changes the atime,
            // so it stays the time of the mkdir, unless a program sets it.
            creation_date: Some(timestamp(attr.atime)),
            ..Default::default()
        });
        let (buckets, owner) = (Some(buckets.collect()), Some(self.caller_as_s3_owner()));
        Ok(ListBucketsOutput { buckets, continuation_token, owner, prefix: input.prefix })
    }
}
