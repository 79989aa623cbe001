//! Saves the unflushed writes of a file whose previous S3 object is lost (PROTOCOL R36). Without
//! the unchanged bytes from that object, no complete new object can be written.
//!
//! 1. The data nodes upload each 16 MiB stripe with dirty data into one temporary object
//!    (`parts.rs`). Bytes that aren't dirty are zeros there.
//! 2. S3 copies each dirty range to its own object, `name.conflict-<id>/<offset>-<length>`. The
//!    filler zeros are never copied, because missing data must not read as zeros (I4).
//!
//! No other inode uses these keys. An upload with an unknown outcome is aborted, so that it can't
//! take effect later.

use super::Flusher;
use super::parts::{CopySource, MultipartUploadSource, PART_COPIES_IN_FLIGHT_MAX};
use crate::bucket::attributes;
use crate::nodes::seal::SealedGenerationRanges;
use ebb_bucket::{ObjectWriterTag, WritePrecondition};
use ebb_dataplane_protocol::control::S3UploadOutcome;
use ebb_dataplane_protocol::{ByteRange, ClusterMap, STRIPE_BYTES, StripeIndex};
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, RescuedDirtyRangeObject};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};

/// Maximum number of dirty ranges that are saved as separate S3 objects, for a file whose previous
/// object is lost. A file with more ranges stays dirty, and its flush error says so.
const RESCUED_DIRTY_RANGES_PER_FILE_MAX: usize = 10_000;
/// If a file's previous S3 object is lost, each range of its unflushed writes is saved as a
/// separate object. S3 copies the range from a temporary object, in parts of this many bytes,
/// except for the last part. Smaller parts are used if the S3 server can't copy parts.
const COPY_PART_BYTES: u64 = 1 << 30;

/// Returns the byte ranges sorted, merged where they touch or overlap, and clipped to the file's
/// `size`.
fn merge_ranges(extents: &[ByteRange], size: u64) -> Vec<ByteRange> {
    let mut all: Vec<ByteRange> = extents
        .iter()
        .map(|e| ByteRange { start: e.start, end: e.end.min(size) })
        .filter(|e| e.start < e.end)
        .collect();
    all.sort_unstable_by_key(|e| e.start);
    let mut merged: Vec<ByteRange> = Vec::new();
    for e in all {
        match merged.last_mut() {
            Some(last) if e.start <= last.end => last.end = last.end.max(e.end),
            _ => merged.push(e),
        }
    }
    merged
}

/// A file is divided into stripes of 16 MiB. Returns the indexes of the stripes that overlap these
/// sorted byte ranges, in order.
fn stripes_of(ranges: &[ByteRange]) -> Vec<StripeIndex> {
    let mut stripes: Vec<u32> = ranges
        .iter()
        .flat_map(|r| (r.start / STRIPE_BYTES) as u32..=((r.end - 1) / STRIPE_BYTES) as u32)
        .collect();
    stripes.dedup();
    stripes.into_iter().map(StripeIndex).collect()
}

/// Converts the file offset `at` into an offset in a temporary S3 object. That object is the
/// concatenation of `stripes`, the file's 16 MiB stripes with dirty data. A contiguous dirty range
/// of the file is contiguous in the object, too.
fn offset_in_temporary_object(stripes: &[StripeIndex], at: u64) -> u64 {
    let stripe = (at / STRIPE_BYTES) as u32;
    let before = stripes.partition_point(|r| r.0 < stripe) as u64;
    before * STRIPE_BYTES + at % STRIPE_BYTES
}

impl Flusher {
    /// Uploads each range of a file's unflushed writes as a separate S3 object. Used when the
    /// file's previous object is lost, so that the whole file can't be rebuilt. On failure, returns
    /// a message for the user that says why the ranges aren't in S3 yet.
    pub(crate) async fn rescue_dirty_ranges_to_s3(
        &self,
        plan: &ObjectUploadPlan,
        sealed: &SealedGenerationRanges,
        map: &ClusterMap,
    ) -> Result<Vec<RescuedDirtyRangeObject>, String> {
        let ranges = merge_ranges(&sealed.dirty_byte_ranges, plan.attr.size);
        if ranges.len() > RESCUED_DIRTY_RANGES_PER_FILE_MAX {
            return Err(format!(
                "another program changed its object, and its {} dirty ranges are too many to store \
                 one by one; overwrite the whole file or remove it",
                ranges.len()
            ));
        }
        if ranges.is_empty() {
            return Ok(Vec::new());
        }
        let stripes = stripes_of(&ranges);
        let mut dirty_only = plan.clone();
        dirty_only.layout_before_flush.backing_object = None;
        let source = MultipartUploadSource::new(&dirty_only, sealed, map);
        let staged =
            self.upload_temporary_object(&source, stripes.clone(), PART_COPIES_IN_FLIGHT_MAX).await;
        let (staged, _) = staged.map_err(rescue_error_text)?;
        let mut copies: Vec<BoxFuture<'_, Result<RescuedDirtyRangeObject, S3UploadOutcome>>> =
            Vec::new();
        for range in ranges {
            copies.push(Box::pin(self.copy_rescued_range_to_new_object(
                plan,
                staged.key(),
                &stripes,
                range,
            )));
        }
        let stored = futures::stream::iter(copies)
            .buffer_unordered(PART_COPIES_IN_FLIGHT_MAX)
            .try_collect::<Vec<_>>()
            .await;
        self.clean_up_multipart_upload(staged, true).await;
        let mut stored = stored.map_err(rescue_error_text)?;
        stored.sort_unstable_by_key(|r| r.file_offset);
        tracing::warn!(
            key = plan.key,
            ranges = stored.len(),
            "another program changed the object; the file's dirty data is stored below this key"
        );
        Ok(stored)
    }

    /// Saves one range of a file's unflushed writes as an S3 object of its own, because the rest of
    /// the file is lost. The bytes are copied from the temporary object at the key `staged`. That
    /// object consists of the file's 16 MiB sections with the indexes `stripes`.
    async fn copy_rescued_range_to_new_object(
        &self,
        plan: &ObjectUploadPlan,
        staged: &str,
        stripes: &[StripeIndex],
        range: ByteRange,
    ) -> Result<RescuedDirtyRangeObject, S3UploadOutcome> {
        let length = range.end - range.start;
        let key = format!("{}/{}-{length}", plan.key, range.start);
        let condition = self.precondition_for_rescue_object(plan, &key).await?;
        let metadata = attributes::s3_metadata_for_upload(self.cluster_id, &self.cluster_key, plan);
        let upload = self.begin_multipart_upload(&key, &metadata).await?;
        let bucket = self.bucket_of(&key);
        let copy = async {
            let (from, mut parts) = (offset_in_temporary_object(stripes, range.start), Vec::new());
            let step = match bucket.probed_capabilities().part_copy {
                true => COPY_PART_BYTES,
                // The S3 server can't copy parts, so each part goes through the leader's memory and
                // must be small.
                false => STRIPE_BYTES.max(length.div_ceil(bucket.config().parts_max.max(1).into())),
            };
            let last = stripes.last().map_or(0, |stripe| stripe.start_offset());
            let staged_bytes =
                offset_in_temporary_object(stripes, last) + STRIPE_BYTES.min(plan.attr.size - last);
            for (at, number) in (0..length).step_by(step as usize).zip(1..) {
                let byte_range = from + at..from + (at + step).min(length);
                let part =
                    CopySource { key: staged, etag: None, object_bytes: staged_bytes, byte_range };
                parts.push(self.copy_part(&upload, number, part).await?);
            }
            let done = bucket.complete_multipart(&key, &upload.id, &parts, &condition);
            done.await.map_err(|e| e.to_outcome_before_upload_sent())
        };
        // After a failure the upload is aborted. If the object was completed and only S3's reply
        // was lost, the next attempt replaces the object.
        let copied = copy.await;
        self.clean_up_multipart_upload(upload, copied.is_ok()).await;
        Ok(RescuedDirtyRangeObject {
            file_offset: range.start,
            length,
            object_etag: copied?.as_str().to_owned(),
        })
    }

    /// Returns the S3 precondition for writing the object at `key`, which saves one dirty range of
    /// a file whose other bytes are lost.
    ///
    /// The write may replace only an object from an earlier attempt for the same file. Fails if any
    /// other object is there, because another program's object must not be overwritten (I13).
    async fn precondition_for_rescue_object(
        &self,
        plan: &ObjectUploadPlan,
        key: &str,
    ) -> Result<WritePrecondition, S3UploadOutcome> {
        let honoured = self.capabilities_at(key);
        let is_ours =
            |tag: ObjectWriterTag| (tag.cluster, tag.inode) == (self.cluster_id.0, plan.inode.0);
        match self
            .bucket_manager
            .head_object(key)
            .await
            .map_err(|e| e.to_outcome_before_upload_sent())?
        {
            None if honoured.complete_if_absent => Ok(WritePrecondition::IfAbsent),
            Some(info) if !ObjectWriterTag::from_metadata(&info.metadata).is_some_and(is_ours) => {
                Err(S3UploadOutcome::Failed(format!(
                    "another program's object has the key '{}'",
                    self.key_text(key)
                )))
            }
            Some(info) if honoured.complete_if_match => Ok(WritePrecondition::IfMatch(info.etag)),
            _ => Ok(WritePrecondition::None),
        }
    }
}

fn rescue_error_text(outcome: S3UploadOutcome) -> String {
    match outcome {
        S3UploadOutcome::Failed(why)
        | S3UploadOutcome::Refused(why)
        | S3UploadOutcome::Damaged(why) => {
            format!("storing its dirty data: {why}")
        }
        other => format!("storing its dirty data: {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: u64, end: u64) -> ByteRange {
        ByteRange { start, end }
    }

    #[test]
    fn every_dirty_byte_is_in_one_range_and_no_other_byte_is() {
        let found = merge_ranges(&[range(50, 60), range(0, 10), range(10, 20), range(55, 70)], 65);
        assert_eq!(found, [range(0, 20), range(50, 65)]);
        assert_eq!(merge_ranges(&[range(70, 80)], 65), []);
    }

    #[test]
    fn a_range_is_found_in_the_object_of_its_stripes() {
        let ranges = [range(5, 6), range(3 * STRIPE_BYTES - 1, 4 * STRIPE_BYTES + 7)];
        let stripes = stripes_of(&ranges);
        assert_eq!(stripes.iter().map(|r| r.0).collect::<Vec<_>>(), [0, 2, 3, 4]);
        assert_eq!(offset_in_temporary_object(&stripes, 5), 5);
        assert_eq!(
            offset_in_temporary_object(&stripes, 3 * STRIPE_BYTES - 1),
            2 * STRIPE_BYTES - 1
        );
    }
}
