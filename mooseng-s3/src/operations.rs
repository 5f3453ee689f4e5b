//! The operations that the gateway has, with their query parameters. `s3s` answers all others with `NotImplemented`.

use std::sync::Arc;

use futures::future::BoxFuture;
use s3s::{S3Request, S3Response, S3Result, dto, s3_error};

use crate::call::{Call, Original, Shared};
use crate::error::Result;
use crate::{attributes, buckets, cors, download, listing, multipart, screen, tags, write};

pub(crate) struct Operations(pub(crate) Arc<Shared>);

// Each row has the method of `s3s::S3` with its input and output, the function that serves it, and the query parameters
// that it accepts.
macro_rules! operations {
    ($($name:ident($input:ident) -> $output:ident = $function:path, $parameters:expr;)*) => {
        /// The query parameters of each operation.
        pub(crate) const PARAMETERS: &[&[&str]] = &[$(&$parameters),*];

        #[async_trait::async_trait]
        impl s3s::S3 for Operations {
            $(async fn $name(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                self.serve(stringify!($name), &$parameters, request, $function).await
            })*
        }
    };
}

impl Operations {
    /// Checks an operation's query parameters, and runs `function` on a thread.
    ///
    /// The box saves a minute of every build: the compiler would otherwise prove for each operation that the future is
    /// `Send`.
    fn serve<I: Send + 'static, O: Send + 'static>(
        &self,
        name: &'static str,
        parameters: &'static [&'static str],
        request: S3Request<I>,
        function: impl FnOnce(&mut Call, I) -> Result<O> + Send + 'static,
    ) -> BoxFuture<'_, S3Result<S3Response<O>>> {
        Box::pin(async move {
            let original =
                request.extensions.get().and_then(Original::take).ok_or_else(|| s3_error!(AccessDenied))?;
            screen::check_parameters(name, parameters, &original.method, &original.uri)?;
            let operation = move |call: &mut Call| function(call, request.input);
            let (output, headers) = self.0.run(name, original, operation).await?;
            Ok(S3Response::with_headers(output, headers))
        })
    }
}

operations! {
    list_buckets(ListBucketsInput) -> ListBucketsOutput = buckets::list,
        ["bucket-region", "continuation-token", "max-buckets", "prefix"];
    create_bucket(CreateBucketInput) -> CreateBucketOutput = buckets::create, [];
    head_bucket(HeadBucketInput) -> HeadBucketOutput = buckets::head, [];
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = buckets::delete, [];
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = buckets::location, ["location"];
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput = buckets::versioning, ["versioning"];
    get_object(GetObjectInput) -> GetObjectOutput = download::get, ["partNumber"];
    head_object(HeadObjectInput) -> HeadObjectOutput = download::head, ["partNumber"];
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = tags::of_object, ["tagging"];
    put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput = tags::put_on_object, ["tagging"];
    delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput = tags::delete_from_object, ["tagging"];
    get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput = tags::of_bucket, ["tagging"];
    put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput = tags::put_on_bucket, ["tagging"];
    delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput = tags::delete_from_bucket, ["tagging"];
    get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput = cors::get, ["cors"];
    put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput = cors::put, ["cors"];
    delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput = cors::delete, ["cors"];
    get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput = attributes::get, ["attributes"];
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
