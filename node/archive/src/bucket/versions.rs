//! Deletion of one version of an object, for which `object_store` has no call.

use std::error::Error;

use http::{Method, Request, Uri};
use object_store::{
    aws::{AwsAuthorizer, AwsCredentialProvider},
    client::{HttpRequestBody, HttpService},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::transport::Transport;

/// Client that signs and sends requests to delete object versions.
pub(super) struct Versions {
    pub(super) transport: Transport,
    pub(super) credentials: AwsCredentialProvider,
    pub(super) region: String,
}

impl Versions {
    pub(super) async fn delete(
        &self,
        object: &Uri,
        version: &str,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let version = utf8_percent_encode(version, NON_ALPHANUMERIC);
        let mut request = Request::builder()
            .method(Method::DELETE)
            .uri(format!("{object}?versionId={version}"))
            .body(HttpRequestBody::empty())?;
        let credential = self.credentials.get_credential().await?;
        AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(&mut request, None)?;
        self.transport.call(request).await?;
        Ok(())
    }
}
