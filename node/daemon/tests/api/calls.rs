//! Protects: the number of concurrent calls of one identity or address is limited, across all
//! connections and both protocols, and other callers are not affected when it reaches the limit.

use http::{Request, header::AUTHORIZATION};
use tonic::Code;
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::bytestream::byte_stream_client::ByteStreamClient;

use crate::{
    requests,
    support::{Server, sample, until},
};

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_call_counts_for_its_caller_until_its_answer_has_ended() {
        let config = ApiConfig {
            calls_per_caller: 2,
            ..ApiConfig::default()
        };
        let token = |name: &str| {
            let hash = Digest::of(name.as_bytes()).hash_hex();
            format!("[[token]]\nname = '{name}'\nsha256 = '{hash}'\n")
        };
        let rules = token("one") + &token("two") + "[[rule]]\nwho = 'anyone'\nmay = 'pull'\n";
        let server = Server::with_rules(config, Settings::default(), &rules).await;
        // The blob exceeds all windows and buffers, so a download that nobody reads never finishes.
        let blob = server.put(sample(1, 32 << 20)).await;
        let read = async |bearer: Option<&str>| {
            let resource_name = format!("blobs/{blob}");
            let mut request = tonic::Request::new(requests::read(resource_name));
            if let Some(bearer) = bearer {
                request
                    .metadata_mut()
                    .insert("authorization", bearer.parse().unwrap());
            }
            ByteStreamClient::new(server.another_channel().await)
                .read(request)
                .await
        };
        let mut downloads = Vec::new();
        for caller in [Some("Bearer one"), Some("Bearer two"), None] {
            downloads.extend([read(caller).await.unwrap(), read(caller).await.unwrap()]);
            let rejected = read(caller).await.unwrap_err();
            assert_eq!(rejected.code(), Code::ResourceExhausted);
            assert!(
                rejected.message().contains("api.calls_per_caller"),
                "{rejected}"
            );
            assert!(!rejected.details().is_empty(), "no time to try again");
        }
        let by_http = || server.http(Request::get("/").header(AUTHORIZATION, "Bearer one"), "");
        assert_eq!(by_http().await.status(), 503);
        drop(downloads);
        until("calls are taken again", || async {
            by_http().await.status() == 200
        })
        .await;
    }
}
