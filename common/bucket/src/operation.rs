//! The S3 operations of this crate, with their names for errors, logs and fault injection.
//!
//! `is_mutation` decides how a lost reply is treated. A mutation without a reply counts neither as
//! done nor as failed. This matters because a file may be marked as stored in S3 only after S3 has
//! confirmed the upload (I3).

use std::fmt;

/// One kind of S3 request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Operation {
    Get,
    Head,
    List,
    Put,
    CreateMultipart,
    UploadPart,
    UploadPartCopy,
    CompleteMultipart,
    AbortMultipart,
    ListParts,
    ListMultipartUploads,
    Copy,
    Delete,
    DeleteMany,
    HeadBucket,
    CreateBucket,
    ListBuckets,
}

impl Operation {
    /// Whether the operation changes data on the server.
    pub fn is_mutation(self) -> bool {
        use Operation::*;
        match self {
            Get | Head | List | ListParts | ListMultipartUploads | HeadBucket | ListBuckets => {
                false
            }
            Put | CreateMultipart | UploadPart | UploadPartCopy | CompleteMultipart
            | AbortMultipart | Copy | Delete | DeleteMany | CreateBucket => true,
        }
    }

    /// Returns the IAM actions that a policy must allow for this operation, as AWS and MinIO name
    /// them.
    pub fn required_iam_actions(self) -> &'static str {
        use Operation::*;
        match self {
            Get | Head => "s3:GetObject",
            List | HeadBucket => "s3:ListBucket",
            Put | CreateMultipart | UploadPart | CompleteMultipart => "s3:PutObject",
            Copy | UploadPartCopy => "s3:GetObject for the source, and s3:PutObject",
            AbortMultipart => "s3:AbortMultipartUpload",
            ListParts => "s3:ListMultipartUploadParts",
            ListMultipartUploads => "s3:ListBucketMultipartUploads",
            Delete | DeleteMany => "s3:DeleteObject",
            CreateBucket => "s3:CreateBucket",
            ListBuckets => "s3:ListAllMyBuckets",
        }
    }

    /// The name used in configuration, errors and logs.
    pub fn name(self) -> &'static str {
        use Operation::*;
        match self {
            Get => "get",
            Head => "head",
            List => "list",
            Put => "put",
            CreateMultipart => "create_multipart",
            UploadPart => "upload_part",
            UploadPartCopy => "upload_part_copy",
            CompleteMultipart => "complete_multipart",
            AbortMultipart => "abort_multipart",
            ListParts => "list_parts",
            ListMultipartUploads => "list_multipart_uploads",
            Copy => "copy",
            Delete => "delete",
            DeleteMany => "delete_many",
            HeadBucket => "head_bucket",
            CreateBucket => "create_bucket",
            ListBuckets => "list_buckets",
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
