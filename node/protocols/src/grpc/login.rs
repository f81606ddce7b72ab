//! The Login service, through which `weir login` signs a person in.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use weir_auth::access::{Attempt, Channel, SignIn, SignInError};
use weir_listener::listen::caller::Connection;
use weir_proto::cluster::{
    BeginLoginRequest, BeginLoginResponse, FinishLoginRequest, FinishLoginResponse,
    login_server::{Login, LoginServer},
};

pub struct LoginService(Arc<SignIn>);

impl LoginService {
    pub fn server(sign_in: &Arc<SignIn>) -> LoginServer<Self> {
        LoginServer::new(Self(Arc::clone(sign_in)))
    }
}

#[tonic::async_trait]
impl Login for LoginService {
    async fn begin_login(
        &self,
        request: Request<BeginLoginRequest>,
    ) -> Result<Response<BeginLoginResponse>, Status> {
        over_tls(request)?;
        let (attempt, url) = self.0.begin(Channel::Terminal).await.map_err(to_status)?;
        Ok(Response::new(BeginLoginResponse {
            url,
            attempt: attempt.secret,
        }))
    }

    async fn finish_login(
        &self,
        request: Request<FinishLoginRequest>,
    ) -> Result<Response<FinishLoginResponse>, Status> {
        let FinishLoginRequest {
            attempt: secret,
            code,
        } = over_tls(request)?;
        let attempt = Attempt {
            channel: Channel::Terminal,
            secret,
        };
        let signed_in = self.0.finish(&attempt, &code).await.map_err(to_status)?;
        Ok(Response::new(FinishLoginResponse {
            token: signed_in.token,
            identity: signed_in.identity.to_string(),
            name: signed_in
                .identity
                .principal()
                .map_or("", |principal| principal.personal_name())
                .into(),
            expires_at: signed_in.expires_at,
        }))
    }
}

/// Returns the message of a request whose response nobody else can read.
fn over_tls<T>(request: Request<T>) -> Result<T, Status> {
    match request.extensions().get::<Connection>() {
        Some(it) if it.is_secure || it.is_https() => Ok(request.into_inner()),
        _ => Err(Status::failed_precondition(
            "signing in needs TLS; use https://",
        )),
    }
}

fn to_status(error: SignInError) -> Status {
    match error {
        SignInError::Unavailable(reason) => Status::unavailable(reason),
        error => Status::failed_precondition(error.to_string()),
    }
}
