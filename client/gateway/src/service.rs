//! Dispatches each S3 operation that the gateway supports to its handler. All other operations
//! return NotImplemented, the default of the library s3s.
//!
//! Each operation begins with [`S3RequestHandler::from_request`], which gets the request's caller.

use crate::keys::ObjectPath;
use crate::put::WritePreconditions;
use crate::server::Gateway;
use crate::tree::S3RequestHandler;
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result};
use std::sync::Arc;

pub(crate) struct S3OperationDispatcher(pub(crate) Arc<Gateway>);

type Reply<T> = S3Result<S3Response<T>>;

fn empty_response<T: Default>((): ()) -> S3Response<T> {
    S3Response::new(T::default())
}

#[async_trait::async_trait]
impl S3 for S3OperationDispatcher {
    async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> Reply<ListBucketsOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.list_buckets(request.input).await.map(S3Response::new)
    }

    async fn create_bucket(
        &self,
        request: S3Request<CreateBucketInput>,
    ) -> Reply<CreateBucketOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        if request.input.object_lock_enabled_for_bucket == Some(true) {
            return Err(s3s::s3_error!(NotImplemented, "the gateway has no object locks"));
        }
        let bucket = request.input.bucket;
        let location = Some(format!("/{bucket}"));
        // As in the AWS region us-east-1, creating a bucket that the caller already has is no
        // error.
        if handler.check_bucket_accessible(&bucket).await.is_err() {
            if bucket.contains(".-") || bucket.contains("-.") {
                return Err(s3s::s3_error!(InvalidBucketName, "a hyphen can't be beside a period"));
            }
            let path = ObjectPath {
                components: vec![bucket],
                bucket_component_count: 0,
                is_dir_marker: true,
            };
            handler.put_dir_marker(&path, &WritePreconditions::default()).await?;
        }
        Ok(S3Response::new(CreateBucketOutput { location, ..Default::default() }))
    }

    async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> Reply<HeadBucketOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.check_bucket_accessible(&request.input.bucket).await?;
        // GetBucketLocation's empty reply means this region, too.
        let bucket_region = Some("us-east-1".into());
        Ok(S3Response::new(HeadBucketOutput { bucket_region, ..Default::default() }))
    }

    async fn get_bucket_location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> Reply<GetBucketLocationOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.check_bucket_accessible(&request.input.bucket).await.map(empty_response)
    }

    async fn get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> Reply<GetBucketVersioningOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.check_bucket_accessible(&request.input.bucket).await.map(empty_response)
    }

    async fn delete_bucket(
        &self,
        request: S3Request<DeleteBucketInput>,
    ) -> Reply<DeleteBucketOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.delete_bucket(&request.input.bucket).await.map(empty_response)
    }

    async fn list_objects(&self, request: S3Request<ListObjectsInput>) -> Reply<ListObjectsOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.list_v1(request.input).await.map(S3Response::new)
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> Reply<ListObjectsV2Output> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.list_v2(request.input).await.map(S3Response::new)
    }

    async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> Reply<ListObjectVersionsOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.list_versions(request.input).await.map(S3Response::new)
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.get(request).await
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.head(request).await
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Reply<GetObjectAttributesOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.get_object_attributes(request.input).await.map(S3Response::new)
    }

    async fn get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> Reply<GetObjectTaggingOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        // Objects have no tags, so return an empty set. The operation exists because the AWS CLI
        // asks for tags before it copies a large object.
        handler
            .lookup_object(&handler.key_to_path(&request.input.bucket, &request.input.key)?, false)
            .await?;
        Ok(empty_response(()))
    }

    async fn put_object(&self, request: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.put(request).await.map(S3Response::new)
    }

    async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> Reply<CopyObjectOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.copy(request).await.map(S3Response::new)
    }

    async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> Reply<DeleteObjectOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.delete(request.input).await.map(S3Response::new)
    }

    async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> Reply<DeleteObjectsOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.delete_many(request.input).await.map(S3Response::new)
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Reply<CreateMultipartUploadOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.create_upload(request).await.map(S3Response::new)
    }

    async fn upload_part(&self, request: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.put_part(request).await.map(S3Response::new)
    }

    async fn upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> Reply<UploadPartCopyOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.copy_part(request).await.map(S3Response::new)
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Reply<CompleteMultipartUploadOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.complete_multipart_upload(request).await.map(S3Response::new)
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Reply<AbortMultipartUploadOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.abort_upload(request.input).await.map(empty_response)
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.list_parts(request.input).await.map(S3Response::new)
    }

    async fn list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> Reply<ListMultipartUploadsOutput> {
        let handler = S3RequestHandler::from_request(&self.0, &request).await?;
        handler.list_uploads(request.input).await.map(S3Response::new)
    }
}
