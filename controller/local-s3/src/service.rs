//! Implements the S3 trait over the store: dispatch, bucket operations, listings.
//!
//! All other operations return NotImplemented, the default of s3s: versions, ACLs, policies,
//! changes of tags.

use std::sync::Arc;

use ebb_http::url::url_encode;
use s3s::{S3, S3Error, S3Request, S3Response, S3Result, dto::*, s3_error};

use super::{
    bucket::ObjectIndexEntry,
    listing::{ListingPage, ListingQuery, ListingStart, listing_start_from_marker},
    objects::{size_as_i64, strong_etag, tags_of, timestamp_from_unix_ns},
    store::Store,
};

/// Maximum number of entries in one page of a listing.
pub(super) const PAGE_ENTRIES_MAX: i32 = 1000;
/// Maximum number of keys in one DeleteObjects request.
const KEYS_PER_DELETE_MAX: usize = 1000;

pub(super) type Reply<T> = S3Result<S3Response<T>>;

pub(super) struct S3RequestHandler {
    pub(super) store: Arc<Store>,
}

pub(super) fn listing_page_size(asked: Option<i32>) -> S3Result<usize> {
    usize::try_from(asked.unwrap_or(PAGE_ENTRIES_MAX).min(PAGE_ENTRIES_MAX))
        .map_err(|_| s3_error!(InvalidArgument, "the page size is negative"))
}

/// Formats the keys and prefixes of a listing response, URL-encoded if the client asked for that.
pub(super) struct ListingEncoder {
    is_url_encoded: bool,
}

impl ListingEncoder {
    pub(super) fn new(encoding: Option<&EncodingType>) -> Self {
        Self { is_url_encoded: encoding.is_some_and(|e| e.as_str() == EncodingType::URL) }
    }

    pub(super) fn encode(&self, text: &str) -> String {
        if self.is_url_encoded { url_encode(text) } else { text.to_owned() }
    }

    fn encode_objects(&self, page: &ListingPage<ObjectIndexEntry>) -> Vec<Object> {
        let object = |(key, entry): &(String, ObjectIndexEntry)| Object {
            key: Some(self.encode(key)),
            e_tag: Some(strong_etag(&entry.etag)),
            size: Some(size_as_i64(entry.size)),
            last_modified: Some(timestamp_from_unix_ns(entry.modified_ns)),
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            ..Object::default()
        };
        page.entries.iter().map(object).collect()
    }

    fn encode_common_prefixes(&self, page: &ListingPage<ObjectIndexEntry>) -> Vec<CommonPrefix> {
        page.common_prefixes.iter().map(|g| CommonPrefix { prefix: Some(self.encode(g)) }).collect()
    }
}

#[async_trait::async_trait]
impl S3 for S3RequestHandler {
    async fn list_buckets(&self, _req: S3Request<ListBucketsInput>) -> Reply<ListBucketsOutput> {
        let buckets = self.store.buckets().into_iter().map(|bucket| Bucket {
            name: Some(bucket.name.clone()),
            creation_date: Some(timestamp_from_unix_ns(bucket.created_ns)),
            ..Bucket::default()
        });
        let output =
            ListBucketsOutput { buckets: Some(buckets.collect()), ..ListBucketsOutput::default() };
        Ok(S3Response::new(output))
    }

    async fn create_bucket(&self, req: S3Request<CreateBucketInput>) -> Reply<CreateBucketOutput> {
        let location = Some(format!("/{}", req.input.bucket));
        self.store.create_bucket(req.input.bucket).await?;
        Ok(S3Response::new(CreateBucketOutput { location, ..Default::default() }))
    }

    async fn head_bucket(&self, req: S3Request<HeadBucketInput>) -> Reply<HeadBucketOutput> {
        self.store.bucket(&req.input.bucket)?;
        Ok(S3Response::new(HeadBucketOutput::default()))
    }

    async fn get_bucket_location(
        &self,
        req: S3Request<GetBucketLocationInput>,
    ) -> Reply<GetBucketLocationOutput> {
        self.store.bucket(&req.input.bucket)?;
        // A reply without a location means us-east-1.
        Ok(S3Response::new(GetBucketLocationOutput::default()))
    }

    async fn list_objects_v2(
        &self,
        req: S3Request<ListObjectsV2Input>,
    ) -> Reply<ListObjectsV2Output> {
        let input = req.input;
        let bucket = self.store.bucket(&input.bucket)?;
        let max = listing_page_size(input.max_keys)?;
        let after = match (&input.continuation_token, &input.start_after) {
            (Some(token), _) => ListingStart::from_token(token)
                .ok_or_else(|| s3_error!(InvalidArgument, "not a token of this server"))?,
            (None, Some(key)) if !key.is_empty() => ListingStart::Key(key.clone()),
            _ => ListingStart::Start,
        };
        let page = bucket.list(&ListingQuery {
            prefix: input.prefix.as_deref().unwrap_or_default(),
            delimiter: input.delimiter.as_deref().unwrap_or_default(),
            start_after: after,
            entries_max: max,
        });
        let texts = ListingEncoder::new(input.encoding_type.as_ref());
        let output = ListObjectsV2Output {
            key_count: Some(
                i32::try_from(page.entries.len() + page.common_prefixes.len())
                    .unwrap_or(PAGE_ENTRIES_MAX),
            ),
            contents: Some(texts.encode_objects(&page)),
            common_prefixes: Some(texts.encode_common_prefixes(&page)),
            is_truncated: Some(page.next_page_start.is_some()),
            next_continuation_token: page.next_page_start.as_ref().and_then(ListingStart::to_token),
            max_keys: Some(i32::try_from(max).unwrap_or(PAGE_ENTRIES_MAX)),
            prefix: input.prefix.as_deref().map(|t| texts.encode(t)),
            delimiter: input.delimiter.as_deref().map(|t| texts.encode(t)),
            start_after: input.start_after.as_deref().map(|t| texts.encode(t)),
            name: Some(input.bucket),
            continuation_token: input.continuation_token,
            encoding_type: input.encoding_type,
            ..ListObjectsV2Output::default()
        };
        Ok(S3Response::new(output))
    }

    async fn list_objects(&self, req: S3Request<ListObjectsInput>) -> Reply<ListObjectsOutput> {
        let input = req.input;
        let bucket = self.store.bucket(&input.bucket)?;
        let entries_max = listing_page_size(input.max_keys)?;
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let delimiter = input.delimiter.as_deref().unwrap_or_default();
        let marker = input.marker.as_deref().unwrap_or_default();
        let start_after = listing_start_from_marker(marker, prefix, delimiter);
        let page = bucket.list(&ListingQuery { prefix, delimiter, start_after, entries_max });
        let texts = ListingEncoder::new(input.encoding_type.as_ref());
        let next = match &page.next_page_start {
            Some(ListingStart::Key(last) | ListingStart::CommonPrefix(last)) => {
                Some(texts.encode(last))
            }
            _ => None,
        };
        let output = ListObjectsOutput {
            contents: Some(texts.encode_objects(&page)),
            common_prefixes: Some(texts.encode_common_prefixes(&page)),
            is_truncated: Some(page.next_page_start.is_some()),
            next_marker: next,
            max_keys: Some(i32::try_from(entries_max).unwrap_or(PAGE_ENTRIES_MAX)),
            prefix: input.prefix.as_deref().map(|t| texts.encode(t)),
            delimiter: input.delimiter.as_deref().map(|t| texts.encode(t)),
            marker: input.marker.as_deref().map(|t| texts.encode(t)),
            name: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..ListObjectsOutput::default()
        };
        Ok(S3Response::new(output))
    }

    async fn put_object(&self, req: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
        self.handle_put(req).await
    }

    async fn get_object(&self, req: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        self.handle_get(req).await
    }

    async fn head_object(&self, req: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
        self.handle_head(req).await
    }

    async fn get_object_tagging(
        &self,
        req: S3Request<GetObjectTaggingInput>,
    ) -> Reply<GetObjectTaggingOutput> {
        let opened = self.store.bucket(&req.input.bucket)?.open_object(&req.input.key).await?;
        let tag_set = tags_of(&opened.header.headers);
        Ok(S3Response::new(GetObjectTaggingOutput { tag_set, version_id: None }))
    }

    async fn copy_object(&self, req: S3Request<CopyObjectInput>) -> Reply<CopyObjectOutput> {
        self.handle_copy(req).await
    }

    async fn delete_object(&self, req: S3Request<DeleteObjectInput>) -> Reply<DeleteObjectOutput> {
        let input = req.input;
        let bucket = self.store.bucket(&input.bucket)?;
        bucket.delete_object(input.key, input.if_match).await?;
        Ok(S3Response::new(DeleteObjectOutput::default()))
    }

    async fn delete_objects(
        &self,
        req: S3Request<DeleteObjectsInput>,
    ) -> Reply<DeleteObjectsOutput> {
        let input = req.input;
        let bucket = self.store.bucket(&input.bucket)?;
        if input.delete.objects.len() > KEYS_PER_DELETE_MAX {
            return Err(s3_error!(MalformedXML, "at most {KEYS_PER_DELETE_MAX} keys"));
        }
        let quiet = input.delete.quiet.unwrap_or(false);
        let objects = input.delete.objects;
        let each = objects.iter().map(|object| {
            bucket.delete_object(object.key.clone(), object.e_tag.clone().map(ETagCondition::ETag))
        });
        let results = futures::future::join_all(each).await;
        let mut output = DeleteObjectsOutput::default();
        let (mut deleted, mut errors) = (Vec::new(), Vec::new());
        for (object, result) in objects.into_iter().zip(results) {
            let key = Some(object.key);
            match result {
                Ok(_) if quiet => {}
                Ok(_) => deleted.push(DeletedObject { key, ..DeletedObject::default() }),
                Err(e) => errors.push(Error {
                    code: Some(e.code().as_str().to_owned()),
                    key,
                    message: e.message().map(str::to_owned),
                    ..Error::default()
                }),
            }
        }
        output.deleted = (!deleted.is_empty()).then_some(deleted);
        output.errors = (!errors.is_empty()).then_some(errors);
        Ok(S3Response::new(output))
    }

    async fn create_multipart_upload(
        &self,
        req: S3Request<CreateMultipartUploadInput>,
    ) -> Reply<CreateMultipartUploadOutput> {
        self.handle_create_upload(req).await
    }

    async fn upload_part(&self, req: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
        self.handle_upload_part(req).await
    }

    async fn upload_part_copy(
        &self,
        req: S3Request<UploadPartCopyInput>,
    ) -> Reply<UploadPartCopyOutput> {
        self.handle_copy_part(req).await
    }

    async fn complete_multipart_upload(
        &self,
        req: S3Request<CompleteMultipartUploadInput>,
    ) -> Reply<CompleteMultipartUploadOutput> {
        self.handle_complete_upload(req).await
    }

    async fn abort_multipart_upload(
        &self,
        req: S3Request<AbortMultipartUploadInput>,
    ) -> Reply<AbortMultipartUploadOutput> {
        self.handle_abort_upload(req).await
    }

    async fn list_parts(&self, req: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
        self.handle_list_parts(req).await
    }

    async fn list_multipart_uploads(
        &self,
        req: S3Request<ListMultipartUploadsInput>,
    ) -> Reply<ListMultipartUploadsOutput> {
        self.handle_list_uploads(req).await
    }
}

/// Makes an internal error. The log gets the cause, the client does not.
pub(super) fn logged_internal_error(what: &'static str, error: std::io::Error) -> S3Error {
    tracing::error!(%error, "cannot {what}");
    s3_error!(InternalError, "cannot {what}")
}
