//! gRPC status codes of requests that are not admitted.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};
use weir_proto::rpc;

use super::{
    admission::{calls::TooManyCalls, memory_budget::Overloaded, request::RequestError},
    caller::InvalidInstance,
};

impl From<InvalidInstance> for Status {
    fn from(error: InvalidInstance) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

impl From<RequestError<Status>> for Status {
    fn from(error: RequestError<Status>) -> Self {
        match error {
            RequestError::Body(status) => status,
            RequestError::TooLong(error) if error.limit_bytes == 0 => {
                Self::invalid_argument("this method takes one message; start a new call")
            }
            RequestError::TooLong(error) => Self::invalid_argument(format!(
                "{error}; send less in one message, or use ByteStream"
            )),
            RequestError::Overloaded(error) => error.into(),
            RequestError::Stalled(_) => Self::aborted(error.to_string()),
            RequestError::Backlog(_) => Self::unavailable(error.to_string()),
        }
    }
}

impl From<Overloaded> for Status {
    fn from(error: Overloaded) -> Self {
        retry_later(error.to_string())
    }
}

impl From<TooManyCalls> for Status {
    fn from(error: TooManyCalls) -> Self {
        retry_later(error.to_string())
    }
}

/// Returns RESOURCE_EXHAUSTED with a retry delay (`RetryInfo`), which some clients respect.
pub fn retry_later(message: String) -> Status {
    let info = RetryInfo {
        retry_delay: prost_types::Duration::try_from(Duration::from_secs(1)).ok(),
    };
    let status = rpc::Status {
        code: Code::ResourceExhausted as i32,
        message: message.clone(),
        details: vec![prost_types::Any {
            type_url: "type.googleapis.com/google.rpc.RetryInfo".into(),
            value: info.encode_to_vec(),
        }],
    };
    let details = Bytes::from(status.encode_to_vec());
    Status::with_details(Code::ResourceExhausted, message, details)
}

/// The message `google.rpc.RetryInfo`.
#[derive(Clone, PartialEq, Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_says_when_to_come_back() {
        let status = Status::from(Overloaded { limit_bytes: 7 });
        assert_eq!(status.code(), Code::ResourceExhausted);
        let details = rpc::Status::decode(status.details()).unwrap();
        let info = RetryInfo::decode(&details.details[0].value[..]).unwrap();
        assert_eq!(info.retry_delay.unwrap().seconds, 1);
    }
}
