//! Name lookups and TCP connections, for every call that Weir makes.
//!
//! Connection attempts to a name's addresses run concurrently (RFC 8305). Trying them sequentially
//! would spend the caller's whole timeout on a first address that drops packets, as happens with
//! filtered IPv6 or a failed zone.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    net::{TcpStream, ToSocketAddrs, lookup_host},
    time::{Instant, timeout},
};

/// Delay before the next connection attempt starts, unless an earlier attempt fails sooner.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Resolves a name to at least one address. IPv6 and IPv4 addresses alternate in the result,
/// because a whole family is often unreachable.
pub async fn resolve(name: impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
    let addresses = alternate_families(lookup_host(name).await?.collect());
    if addresses.is_empty() {
        Err(io::Error::other("the name has no address"))
    } else {
        Ok(addresses)
    }
}

/// Connects to whichever of the addresses accepts first. The caller must apply a timeout.
pub async fn tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let stream = race(addresses, TcpStream::connect).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Runs staggered attempts on the addresses and returns the first success. If all fail, returns the
/// error of the attempt that took longest, since it usually got furthest: a rejected certificate is
/// more informative than a missing route.
///
/// # Panics
///
/// If there is no address.
pub async fn race<T, E, F: Future<Output = Result<T, E>>>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, E> {
    let mut waiting = addresses.iter();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();
    loop {
        if let Some(address) = waiting.next() {
            let began = Instant::now();
            let attempt = attempt(*address);
            running.push(async move { attempt.await.map_err(|error| (began.elapsed(), error)) });
        }
        let ended = match waiting.len() {
            0 => Ok(running.next().await),
            _ => timeout(ATTEMPT_DELAY, running.next()).await,
        };
        match ended {
            Ok(Some(Ok(success))) => return Ok(success),
            Ok(Some(Err(failure))) => failures.push(failure),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    let longest = failures.into_iter().max_by_key(|(took, _)| *took);
    Err(longest.expect("there is an address").1)
}

/// Interleaves IPv4 and IPv6 addresses. The order within each family is preserved, and the first
/// address stays first.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let rank = |address: SocketAddr| {
        let count = &mut counts[usize::from(address.is_ipv6())];
        *count += 1;
        (*count, address)
    };
    let mut ranked: Vec<_> = addresses.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_or_failing_address_delays_the_next_by_its_head_start_at_most() {
        const SILENT: (u64, bool) = (100_000, false);
        // Each attempt is given as its duration in milliseconds and whether it succeeds.
        for (attempts, expected, expected_ms) in [
            (vec![(10, true), (0, true)], Ok(0), 10),
            (vec![SILENT, SILENT, (10, true)], Ok(2), 510),
            (vec![(5, false), (10, true)], Ok(1), 15),
            (vec![(900, true), (5, false)], Ok(0), 900),
            (vec![(1, false), (80, false), (1, false)], Err(1), 82),
        ] {
            let ports = 0..attempts.len() as u16;
            let addresses: Vec<_> = ports.map(|port| ([192, 0, 2, 1], port).into()).collect();
            let attempt = |address: SocketAddr| {
                let port = address.port();
                let (ms, succeeds) = attempts[usize::from(address.port())];
                async move {
                    sleep(Duration::from_millis(ms)).await;
                    if succeeds { Ok(port) } else { Err(port) }
                }
            };
            let start = Instant::now();
            assert_eq!(race(&addresses, attempt).await, expected, "{attempts:?}");
            assert_eq!(start.elapsed().as_millis(), expected_ms, "{attempts:?}");
        }
    }

    #[test]
    fn families_alternate() {
        let parse = |text: &str| text.split(' ').map(|part| part.parse().unwrap()).collect();
        let expected: Vec<SocketAddr> = parse("[::1]:1 192.0.2.1:1 [::2]:1 [::3]:1");
        let found = parse("[::1]:1 [::2]:1 [::3]:1 192.0.2.1:1");
        assert_eq!(alternate_families(found), expected);
    }
}
