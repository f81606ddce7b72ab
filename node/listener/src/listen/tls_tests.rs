//! Protects: a TLS port accepts the right clients and gives the others a useful error; connections
//! survive a reload of the TLS files, and close when their certificate is no longer accepted.

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use rustls::{
    ALL_VERSIONS, ClientConfig, RootCertStore, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    version::TLS12,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::body::Body;
use weir_auth::{
    access::{Access, AccessSource, Permission},
    tls::{
        Tls, TlsConfig,
        authority::{Authority, Issued, PRIVATE, Purpose, write},
    },
};
use weir_core::background::Task;

use super::{Listener, PortSettings, RunningServer, caller::Connection};

const LIMIT: Duration = Duration::from_secs(30);

struct Scene {
    dir: tempfile::TempDir,
    ca: Authority,
    tls: Arc<Tls>,
    address: SocketAddr,
    _server: RunningServer,
}

fn issue(ca: &Authority, purpose: Purpose, name: &str) -> Issued {
    ca.issue(purpose, &[name.to_owned()], 90).unwrap()
}

/// Responds with the caller's identity, and whether it may upload.
async fn whoami(request: Request<Body>) -> Result<Response<Full<Bytes>>, Infallible> {
    let connection = request.extensions().get::<Connection>().unwrap();
    let may = connection
        .caller("")
        .unwrap()
        .permit(Permission::Store)
        .is_ok();
    let text = format!("{connection} {may}");
    Ok(Response::new(Full::new(Bytes::from(text))))
}

impl Scene {
    async fn new(settings: impl FnOnce(SocketAddr) -> PortSettings) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::open(&dir.path().join("ca")).unwrap();
        let nobody = issue(&ca, Purpose::Client, "nobody");
        ca.revoke(&[CertificateDer::from_pem_slice(nobody.certificate.as_bytes()).unwrap()])
            .unwrap();
        let server = issue(&ca, Purpose::Server, "localhost");
        let file = dir.path().join("server.pem");
        write(&file, &(server.certificate + &server.key), PRIVATE).unwrap();
        let config = TlsConfig {
            certificate: Some(file),
            client_ca: Some(ca.certificate()),
            client_crl: Some(ca.revoked()),
            ..TlsConfig::default()
        };
        let tls = Tls::load(&config, None).unwrap().unwrap();
        let settings = settings(([127, 0, 0, 1], 0).into()).with_tls(&config, Some(&tls));
        let listener = Listener::bind(settings).await.unwrap();
        let address = listener.address().unwrap();
        let server = listener.serve(
            tower::service_fn(whoami),
            AccessSource::fixed(
                Access::parse("rule = [{ who = 'anyone', may = 'admin' }]").unwrap(),
            ),
        );
        Self {
            dir,
            ca,
            tls,
            address,
            _server: server,
        }
    }

    async fn connect(&self, own: Option<&Issued>) -> std::io::Result<TlsStream<TcpStream>> {
        self.connect_by(ALL_VERSIONS, own).await
    }

    async fn connect_by(
        &self,
        versions: &[&'static SupportedProtocolVersion],
        own: Option<&Issued>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.ca.certificate()).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(roots);
        let config = match own {
            None => builder.with_no_client_auth(),
            Some(leaf) => {
                let certificate = leaf.certificate.as_bytes();
                let chain = vec![CertificateDer::from_pem_slice(certificate).unwrap()];
                let key = PrivateKeyDer::from_pem_slice(leaf.key.as_bytes()).unwrap();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
        };
        let name = ServerName::try_from("localhost").unwrap();
        let stream = TcpStream::connect(self.address).await.unwrap();
        TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
    }

    /// Returns the error that a rejected client sees. In TLS 1.3, it sees the error only when it
    /// reads.
    async fn rejection(&self, own: &Issued) -> String {
        let error = match self.connect(Some(own)).await {
            Ok(mut stream) => send_request(&mut stream).await.unwrap_err(),
            Err(error) => error,
        };
        error.to_string()
    }
}

/// Sends a request, and returns the part of the response that one read yields.
async fn send_request(
    stream: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin),
) -> std::io::Result<String> {
    let exchange = async {
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .await?;
        let mut response = vec![0; 4096];
        let length = stream.read(&mut response).await?;
        Ok(String::from_utf8_lossy(&response[..length]).into_owned())
    };
    timeout(LIMIT, exchange).await.unwrap()
}

#[tokio::test]
async fn a_certificate_is_an_identity_and_none_is_needed() {
    let scene = Scene::new(PortSettings::client).await;
    let mut stream = scene.connect(None).await.unwrap();
    let response = send_request(&mut stream).await.unwrap();
    assert!(
        response.contains("anonymous@127.0.0.1:") && response.ends_with(" true"),
        "{response}"
    );

    let ci = issue(&scene.ca, Purpose::Client, "ci.example");
    let mut stream = scene.connect(Some(&ci)).await.unwrap();
    let response = send_request(&mut stream).await.unwrap();
    assert!(response.contains("ci.example@127.0.0.1:"), "{response}");

    // One certificate is from another CA with the same name, and one is from the right CA but for
    // another purpose.
    let other = Authority::open(&scene.dir.path().join("other")).unwrap();
    let forged = issue(&other, Purpose::Client, "ci.example");
    let server = issue(&scene.ca, Purpose::Server, "ci.example");
    for rejected in [forged, server] {
        let rejection = scene.rejection(&rejected).await;
        assert!(rejection.contains("alert"), "{rejection}");
    }
}

#[tokio::test]
async fn a_trusted_proxy_names_its_client_over_tls_and_cannot_make_plain_text_secure() {
    let proxies = ["127.0.0.1 forwarded".parse().unwrap()];
    let scene = Scene::new(|at| PortSettings::client(at).with_trusted_proxies(&proxies)).await;
    for (scheme, may_upload) in [("https", true), ("http", false)] {
        let mut stream = scene.connect(None).await.unwrap();
        let request = format!(
            "GET / HTTP/1.1\r\nforwarded: for=192.0.2.7;proto={scheme}\r\nconnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let expected = format!("anonymous@192.0.2.7:0 {may_upload}");
        assert!(response.ends_with(&expected), "{response}");
    }
}

#[tokio::test]
async fn a_web_page_cannot_upload_through_a_browser() {
    let scene = Scene::new(PortSettings::client).await;
    let mut stream = scene.connect(None).await.unwrap();
    let request =
        b"POST / HTTP/1.1\r\nhost: localhost\r\norigin: null\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = Vec::new();
    drop(timeout(LIMIT, stream.read_to_end(&mut response)).await);
    let response = String::from_utf8_lossy(&response);
    assert!(response.ends_with(" false"), "{response}");
}

#[tokio::test]
async fn older_clients_speak_tls_1_2() {
    let scene = Scene::new(PortSettings::client).await;
    let own = issue(&scene.ca, Purpose::Client, "old");
    let mut stream = scene.connect_by(&[&TLS12], Some(&own)).await.unwrap();
    assert!(
        send_request(&mut stream)
            .await
            .unwrap()
            .contains("certificate:old")
    );
}

#[tokio::test]
async fn plain_text_is_told_of_tls_where_it_is_not_accepted() {
    let scene = Scene::new(PortSettings::client).await;
    let mut stream = TcpStream::connect(scene.address).await.unwrap();
    let response = send_request(&mut stream).await.unwrap();
    assert!(response.contains("This port speaks TLS"), "{response}");

    let scene = Scene::new(PortSettings::admin).await;
    let mut stream = TcpStream::connect(scene.address).await.unwrap();
    assert!(send_request(&mut stream).await.unwrap().contains("200 OK"));
    let mut stream = scene.connect(None).await.unwrap();
    assert!(send_request(&mut stream).await.unwrap().contains("200 OK"));
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_connection_lives_through_new_files_and_ends_with_its_certificate() {
        let scene = Scene::new(PortSettings::client).await;
        let [first, second] = ["one", "two"].map(|name| issue(&scene.ca, Purpose::Client, name));
        let mut one = scene.connect(Some(&first)).await.unwrap();
        let mut two = scene.connect(Some(&second)).await.unwrap();
        for stream in [&mut one, &mut two] {
            assert!(send_request(stream).await.unwrap().contains("200 OK"));
        }
        // The connection is closed even though it is idle.
        let following = tokio::spawn(scene.tls.clone().follow(Task::new("tls-reload")));
        scene
            .ca
            .revoke(&[CertificateDer::from_pem_slice(first.certificate.as_bytes()).unwrap()])
            .unwrap();
        let ended = timeout(LIMIT, one.read(&mut [0; 64])).await.unwrap();
        assert!(!ended.is_ok_and(|length| length > 0));
        assert!(send_request(&mut two).await.unwrap().contains("200 OK"));
        let rejection = scene.rejection(&first).await;
        assert!(rejection.contains("Revoked"), "{rejection}");
        following.abort();
    }
}
