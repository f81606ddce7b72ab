//! Converts errors to HTTP statuses. No other module does this.
//!
//! 200 means that the operation is complete and durable. 503 means that it may have taken effect,
//! and that retrying is safe. Every other status means that it did not take effect. The only
//! exception is in `values`.

use axum::body::Body;
use headers::{Header, HeaderMapExt};
use http::{
    HeaderMap, HeaderName, HeaderValue, Response, StatusCode,
    header::{ALLOW, RETRY_AFTER, WWW_AUTHENTICATE},
};
use weir_auth::access::Denied;
use weir_core::Error;
use weir_listener::listen::{
    admission::{calls::TooManyCalls, request::RequestError},
    caller::InvalidInstance,
};

use super::whole;

/// An HTTP error response, with a text that explains why the request failed.
#[derive(Debug)]
pub struct Rejection {
    status: StatusCode,
    text: String,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Rejection {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        let headers = match status {
            StatusCode::SERVICE_UNAVAILABLE => vec![(RETRY_AFTER, HeaderValue::from_static("1"))],
            _ => Vec::new(),
        };
        Self {
            status,
            text: text.into(),
            headers,
        }
    }

    /// Creates a 405 response that lists the allowed methods.
    pub(super) fn method(allowed: &'static str) -> Self {
        let status = StatusCode::METHOD_NOT_ALLOWED;
        Self::new(status, format!("use one of {allowed}"))
            .with(ALLOW, HeaderValue::from_static(allowed))
    }

    pub(super) fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    pub(super) fn with_header(mut self, header: impl Header) -> Self {
        let mut headers = HeaderMap::new();
        headers.typed_insert(header);
        let headers = headers.into_iter();
        self.headers
            .extend(headers.filter_map(|(name, value)| Some((name?, value))));
        self
    }

    /// Appends a sentence of advice to the error text.
    pub(super) fn with_advice(mut self, advice: &str) -> Self {
        self.text = format!("{}. {advice}", self.text);
        self
    }

    /// `true` if the cluster is at fault, and not the client.
    pub(super) fn is_cluster_fault(&self) -> bool {
        self.status.is_server_error()
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.status
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    pub fn into_response(self) -> Response<Body> {
        let content_type = match self.status {
            // Nx shows the text of a 401 only for exactly this type.
            StatusCode::UNAUTHORIZED => "text/plain",
            _ => "text/plain; charset=utf-8",
        };
        let text = format!("{}\n", self.text);
        self.into_response_with(content_type, text)
    }

    /// Builds the response with a custom body instead of the plain error text.
    pub(super) fn into_response_with(
        self,
        content_type: &'static str,
        body: String,
    ) -> Response<Body> {
        let mut response = whole(self.status, content_type, body);
        for (name, value) in self.headers {
            response.headers_mut().append(name, value);
        }
        response
    }
}

impl From<weir_cache::Error> for Rejection {
    fn from(error: weir_cache::Error) -> Self {
        use weir_cache::Error::{
            Cluster, Denied, NotResumable, OutputAbsent, Overloaded, ReleaseNotStored,
            ResultTooLarge, RootAbsent, TargetAbsent, TooLarge,
        };
        let status = match error {
            Cluster(error) => return error.into(),
            Denied(error) => return error.into(),
            Overloaded(_) => StatusCode::SERVICE_UNAVAILABLE,
            ReleaseNotStored(_) => StatusCode::INSUFFICIENT_STORAGE,
            TooLarge(_) | ResultTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            // The upload is well-formed, and a retry may succeed once the missing blob has been
            // uploaded.
            TargetAbsent { .. } | OutputAbsent(_) | RootAbsent(_) | NotResumable(_) => {
                StatusCode::CONFLICT
            }
        };
        Self::new(status, error.to_string())
    }
}

impl From<TooManyCalls> for Rejection {
    fn from(error: TooManyCalls) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::NotFound(_) => StatusCode::NOT_FOUND,
            Error::Mismatch { .. } | Error::Invalid(_) => StatusCode::BAD_REQUEST,
            Error::OutOfRange { .. } => StatusCode::RANGE_NOT_SATISFIABLE,
            Error::Exhausted(_) => StatusCode::INSUFFICIENT_STORAGE,
            Error::Corrupt(_)
            | Error::Fenced(_)
            | Error::StaleEpoch { .. }
            | Error::Unreachable { .. }
            | Error::NoQuorum(_)
            // A failed fsync leaves open whether the bytes are on disk.
            | Error::Io { .. } => StatusCode::SERVICE_UNAVAILABLE,
            Error::Unsupported(_) => StatusCode::NOT_IMPLEMENTED,
            Error::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, weir_cache::error::explain(&error))
    }
}

/// 403 means that the caller is not permitted, whereas 401 makes a client look for other
/// credentials.
impl From<Denied> for Rejection {
    fn from(error: Denied) -> Self {
        let reject = |status| Self::new(status, error.to_string());
        match error {
            Denied::NoRules | Denied::CutOff { is_miss: false } => {
                reject(StatusCode::SERVICE_UNAVAILABLE)
            }
            Denied::CutOff { is_miss: true } => reject(StatusCode::NOT_FOUND),
            Denied::Forbidden(_) | Denied::Insecure => reject(StatusCode::FORBIDDEN),
            Denied::Unauthenticated(_) => reject(StatusCode::UNAUTHORIZED)
                .with_advice(
                    "Send a token as \"Authorization: Bearer TOKEN\", or as the password of \
                     any user",
                )
                .with(
                    WWW_AUTHENTICATE,
                    HeaderValue::from_static("Basic realm=\"weir\""),
                )
                .with(
                    WWW_AUTHENTICATE,
                    HeaderValue::from_static("Bearer realm=\"weir\""),
                ),
        }
    }
}

impl From<InvalidInstance> for Rejection {
    fn from(error: InvalidInstance) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error.to_string())
    }
}

impl From<RequestError<axum::Error>> for Rejection {
    fn from(error: RequestError<axum::Error>) -> Self {
        let status = match error {
            RequestError::Body(_) => StatusCode::BAD_REQUEST,
            RequestError::TooLong(_) => StatusCode::PAYLOAD_TOO_LARGE,
            RequestError::Overloaded(_) | RequestError::Backlog(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            RequestError::Stalled(_) => StatusCode::REQUEST_TIMEOUT,
        };
        Self::new(status, error.to_string())
    }
}
