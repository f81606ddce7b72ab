//! Protects: slow clients hold no working memory, receive all their bytes, and stay within their
//! rate limits.

use std::{convert::Infallible, ops::Range};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http::{Extensions, HeaderMap, Response};
use http_body_util::{BodyExt, Full};
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use weir_auth::access::{Access, AccessSource, Identity};
use weir_core::{blob::ByteRange, testing::sample};

use super::{
    calls::{CallPermit, TooManyCalls},
    download::Admitted,
    memory_budget::MemoryPermit,
    request::{RequestBody, RequestError},
    response::{GRACE, ResponsePermit},
    *,
};
use crate::listen::{Port, caller::Connection};

const MIB: usize = 1 << 20;

pub(super) const OPEN: &str = "rule = [{ who = 'anyone', may = 'admin' }]";

fn try_call(
    limits: &Arc<Limits>,
    host: u8,
    rules: &str,
    headers: &HeaderMap,
) -> Result<(CallPermit, Connection), TooManyCalls> {
    let mut extensions = Extensions::new();
    extensions.insert(Connection {
        port: Port::Client,
        local_port: 8980,
        address: Some(([192, 0, 2, host], 7).into()),
        identity: Identity::Anonymous,
        is_secure: host < 100,
        is_tls: false,
        route: Default::default(),
        access: AccessSource::fixed(Access::parse(rules).unwrap()).now(),
        notes: None,
        call: None,
        via: Default::default(),
    });
    let permit = limits.admit(headers, &mut extensions)?;
    Ok((permit, extensions.remove().unwrap()))
}

/// Admits a call from the address with this host number. Hosts from 100 upwards are guests.
pub(super) fn call_of(limits: &Arc<Limits>, host: u8, rules: &str) -> (CallPermit, Connection) {
    try_call(limits, host, rules, &HeaderMap::new()).unwrap()
}

/// Returns limits in which other clients have reserved all the memory that can be reserved.
fn crowded(spool: Spool) -> (Arc<Limits>, Vec<MemoryPermit>) {
    let config = ApiConfig {
        memory_bytes: 8 << 20,
        ..ApiConfig::default()
    };
    let limits = Limits::for_clients(&config, spool);
    let mut reserved = Vec::new();
    for host in 10..100 {
        let (call, _) = call_of(&limits, host, OPEN);
        for budget in [&limits.requests, &limits.responses] {
            let mut permit = budget.share(Some(call.call())).empty_reservation();
            while permit.try_grow(1 << 10) {}
            reserved.push(permit);
        }
    }
    (limits, reserved)
}

fn has_bulk_memory(budget: &MemoryBudget) -> bool {
    budget.for_the_node().try_acquire(u64::MAX).is_some()
}

#[tokio::test]
async fn a_backlog_keeps_its_order_in_memory_on_disk_and_without_either() {
    let sent = sample(1, 3 * MIB);
    let nowhere = Spool::new("/no/such/directory".into());
    for (spool, has_disk) in [(Spool::default(), true), (nowhere, false)] {
        let (limits, mut reserved) = crowded(spool);
        let mut backlog = limits.backlog(None);
        let mut rest = sent.clone();
        for len in [1, 5_000, 5_000, 100_000, 3, 20_000].into_iter().cycle() {
            backlog
                .push(rest.split_to(len.min(rest.len())), 4 << 20)
                .await
                .unwrap();
            // Free some memory, so that some pieces are held in memory.
            reserved.pop();
            if rest.is_empty() {
                break;
            }
        }
        assert_eq!(has_bulk_memory(&limits.requests), has_disk);
        assert!(!has_disk || limits.spooled_bytes() > 2 * MIB as u64);
        let _permit = backlog.admit(4 << 20).await.unwrap();
        assert!(backlog.into_bytes().await.unwrap() == sent);
        assert_eq!(limits.spooled_bytes(), 0);
    }
}

#[tokio::test]
async fn an_unread_response_gives_its_memory_back_and_still_arrives_whole() {
    let (limits, _reserved) = crowded(Spool::default());
    let sent = sample(2, 2 * MIB);
    let (call, _) = call_of(&limits, 1, OPEN);
    let permit = limits
        .responses
        .share(Some(call.call()))
        .acquire(2 << 20)
        .await;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    let body =
        Full::new(sent.clone()).with_trailers(std::future::ready(Some(Ok(trailers.clone()))));
    let mut response = Response::new(Body::new(body));
    response
        .extensions_mut()
        .insert(ResponsePermit::from(permit.unwrap()));
    let mut body = call.respond(response).await.into_body();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    drop(
        limits
            .responses
            .for_the_node()
            .acquire(u64::MAX)
            .await
            .unwrap(),
    );
    let rest = body.collect().await.unwrap();
    assert_eq!(rest.trailers(), Some(&trailers));
    assert!([first, rest.to_bytes()].concat() == sent);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_download_holds_no_memory_and_goes_on_where_it_stopped() {
    let (limits, _reserved) = crowded(Spool::default());
    let blob = sample(3, 3 * MIB);
    let share = limits.responses.for_the_node();
    let Admitted::Bursts(bursts) = share.admit_download(blob.len() as u64).await.unwrap() else {
        panic!("nothing can be kept");
    };
    let source = blob.clone();
    let open = move |ByteRange { offset, length }| {
        let part = source.slice(offset as usize..(offset + length) as usize);
        let pieces: Vec<_> = part.chunks(100_000).map(Bytes::copy_from_slice).collect();
        async { Ok(stream::iter(pieces).map(Ok).boxed()) }.boxed()
    };
    let range: Range<u64> = 7..blob.len() as u64 - 9;
    let mut slices = bursts.read(Box::new(open), range.clone()).await.unwrap();
    let mut received = Vec::new();
    let mut count = 0;
    while let Some(slice) = slices.try_next().await.unwrap() {
        received.extend(slice);
        count += 1;
        if count % 50 == 1 {
            assert!(!has_bulk_memory(&limits.responses));
            sleep(2 * GRACE).await;
            assert!(has_bulk_memory(&limits.responses));
        }
    }
    assert!(received == blob[range.start as usize..range.end as usize]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_is_cut_off_and_a_slow_one_is_not() {
    let config = ApiConfig::default();
    let (call, _) = call_of(&Limits::new(&config), 1, OPEN);
    let pauses = stream::iter([59, 59, 59, 61]).then(async |seconds| {
        sleep(Duration::from_secs(seconds)).await;
        Ok::<_, Infallible>(Bytes::from_static(b"x"))
    });
    let body = axum::body::Body::from_stream(pauses);
    let mut body = RequestBody::new(body, &call, &Extensions::new());
    for _ in 0..3 {
        body.next().await.unwrap().unwrap();
    }
    let error = body.next().await.unwrap_err();
    assert!(matches!(error, RequestError::Stalled(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn rates_slow_each_caller_in_the_instances_of_their_rule_and_fail_no_call() {
    let rules = r#"rule = [
        { who = "anyone", instance = "few", may = "push", requests_per_second = 10 },
        { who = "anyone", instance = "thin", may = "push", bytes_per_second = "1MiB/s" },
        { who = "anyone", may = "push" },
    ]"#;
    let limits = Limits::new(&ApiConfig::default());
    let seconds = async |host, instance: &str, calls: usize, mib: usize, deadline: Option<&str>| {
        let start = Instant::now();
        let deadline =
            deadline.map(|deadline| ("grpc-timeout".parse().unwrap(), deadline.parse().unwrap()));
        let headers: HeaderMap = deadline.into_iter().collect();
        for _ in 0..calls {
            let (call, connection) = try_call(&limits, host, rules, &headers).unwrap();
            connection.caller(instance).unwrap();
            let body = Body::new(Full::new(Bytes::from(vec![0; mib * MIB])));
            let body = call.respond(Response::new(body)).await.into_body();
            assert_eq!(body.collect().await.unwrap().to_bytes().len(), mib * MIB);
        }
        start.elapsed().as_secs_f64().round() as u64
    };
    assert_eq!(seconds(1, "few", 60, 0, None).await, 5);
    assert_eq!(seconds(2, "few", 10, 0, None).await, 0, "another address");
    assert_eq!(seconds(1, "free", 60, 1, None).await, 0, "another rule");
    assert_eq!(seconds(1, "thin", 9, 1, None).await, 8);
    assert_eq!(
        seconds(3, "thin", 1, 20, Some("8S")).await,
        4,
        "half its deadline"
    );
    let rows = limits.usage().rows();
    let thin = rows.iter().find(|row| row.instance == "thin").unwrap();
    let counted = (
        thin.requests,
        thin.sent_bytes >> 20,
        thin.waited.as_secs_f64().round(),
    );
    assert_eq!((&*thin.identity, counted), ("anonymous", (10, 29, 12.0)));
}

#[tokio::test(start_paused = true)]
async fn labels_are_bounded_and_only_for_permitted_callers() {
    let rules = r#"rule = [{ who = "anyone", instance = "open", may = "pull" }]"#;
    let limits = Limits::new(&ApiConfig::default());
    let call_in = |instance: &str| drop(call_of(&limits, 1, rules).1.caller(instance).unwrap());
    call_in("closed");
    (0..100).for_each(|number| call_in(&format!("open/{number}")));
    let rows = limits.usage().rows();
    assert_eq!((rows.len(), rows[32].requests), (33, 69));
    sleep(Duration::from_secs(3_600)).await;
    call_in("open/late");
    assert_eq!(limits.usage().rows()[0].instance, "open/late");
}

#[tokio::test]
async fn calls_have_a_limit_of_memory_that_no_caller_can_use_up() {
    let shares = MemoryShares {
        calls: 2_400 << 10,
        ..MemoryShares::of(1 << 30, 64 << 20)
    };
    let limits = Limits::within(shares, &ApiConfig::default(), Spool::default());
    let open = |host| {
        std::iter::from_fn(|| try_call(&limits, host, OPEN, &HeaderMap::new()).ok()).collect()
    };
    let calls: [Vec<_>; 3] = [100, 1, 2].map(open);
    assert_eq!(calls.each_ref().map(Vec::len), [56, 28, 8]);
    drop(calls);
    assert_eq!(limits.memory_in_use()[0], ("calls", 0));
}

#[tokio::test(start_paused = true)]
async fn a_limited_caller_is_never_left_in_silence_and_its_small_calls_do_not_wait() {
    let rules = r#"rule = [{ who = "anyone", may = "push", bytes_per_second = "512KiB/s" }]"#;
    let limits = Limits::new(&ApiConfig::default());
    // Returns the longest silence, for a client that has sent its whole request at once.
    let transfer = async |sent: usize, received: usize| {
        let (call, connection) = call_of(&limits, 1, rules);
        connection.caller("").unwrap();
        let mut last = Instant::now();
        let mut silence = Duration::ZERO;
        let body = |len| Body::new(Full::new(Bytes::from(vec![0; len])));
        let mut request = RequestBody::new(body(sent), &call, &Extensions::new());
        while request.next().await.unwrap().is_some() {}
        let mut response = call
            .respond(Response::new(body(received)))
            .await
            .into_body();
        while response.frame().await.is_some() {
            silence = silence.max(std::mem::replace(&mut last, Instant::now()).elapsed());
        }
        silence.as_secs()
    };
    let many = async |sent, received| {
        let all = futures::future::join_all((0..100).map(|_| transfer(sent, received)));
        all.await.into_iter().max().unwrap()
    };
    let start = Instant::now();
    assert!(many(0, MIB / 4).await <= 1);
    assert_eq!(
        start.elapsed().as_secs_f64().round(),
        49.0,
        "the rate holds"
    );
    assert_eq!(many(MIB / 4, 10).await, 5);
    let start = Instant::now();
    transfer(1_000, 10_000).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[test]
fn an_overload_is_recognized_after_it_has_passed_through_an_upload() {
    use super::memory_budget::Overloaded;

    let overload = Overloaded { limit_bytes: 1 };
    assert_eq!(Overloaded::within(&overload.into()), Some(overload));
    assert_eq!(
        Overloaded::within(&weir_core::Error::io(
            "a write",
            std::io::Error::other("failed")
        )),
        None
    );
}
