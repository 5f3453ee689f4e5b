//! The operations that the gateway has, with their query parameters. `s3s` answers all others with `NotImplemented`.

use std::sync::Arc;

use s3s::{S3Request, S3Response, S3Result, dto};

use crate::call::Shared;
use crate::{buckets, listing, multipart, read, screen, write};

pub(crate) struct Operations(pub(crate) Arc<Shared>);

macro_rules! operations {
    ($($name:ident($input:ident) -> $output:ident = $function:path, $parameters:expr;)*) => {
        #[async_trait::async_trait]
        impl s3s::S3 for Operations {
            $(async fn $name(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                screen::check_parameters(stringify!($name), &$parameters, &request.method, &request.uri)?;
                self.0.run(stringify!($name), request, $function).await
            })*
        }
    };
}

operations! {
    list_buckets(ListBucketsInput) -> ListBucketsOutput = buckets::list,
        ["bucket-region", "continuation-token", "max-buckets", "prefix"];
    create_bucket(CreateBucketInput) -> CreateBucketOutput = buckets::create, [];
    head_bucket(HeadBucketInput) -> HeadBucketOutput = buckets::head, [];
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = buckets::delete, [];
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = buckets::location, ["location"];
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput = buckets::versioning, ["versioning"];
    get_object(GetObjectInput) -> GetObjectOutput = read::get, ["partNumber"];
    head_object(HeadObjectInput) -> HeadObjectOutput = read::head, ["partNumber"];
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = read::tags, ["tagging"];
    put_object(PutObjectInput) -> PutObjectOutput = write::put, [];
    copy_object(CopyObjectInput) -> CopyObjectOutput = write::copy, [];
    delete_object(DeleteObjectInput) -> DeleteObjectOutput = write::delete, [];
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput = write::delete_many, ["delete"];
    list_objects(ListObjectsInput) -> ListObjectsOutput = listing::version_1,
        ["delimiter", "encoding-type", "marker", "max-keys", "prefix"];
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output = listing::version_2,
        ["continuation-token", "delimiter", "encoding-type", "fetch-owner", "list-type", "marker",
         "max-keys", "prefix", "start-after"];
    list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput = listing::versions,
        ["delimiter", "encoding-type", "key-marker", "max-keys", "prefix", "version-id-marker", "versions"];
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput = multipart::create, ["uploads"];
    upload_part(UploadPartInput) -> UploadPartOutput = multipart::put_part, ["partNumber", "uploadId"];
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput = multipart::copy_part, ["partNumber", "uploadId"];
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput = multipart::complete,
        ["uploadId"];
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput = multipart::abort, ["uploadId"];
    list_parts(ListPartsInput) -> ListPartsOutput = multipart::list_parts,
        ["encoding-type", "max-parts", "part-number-marker", "uploadId"];
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput = listing::uploads,
        ["delimiter", "encoding-type", "key-marker", "max-uploads", "prefix", "upload-id-marker", "uploads"];
}
