//! Name server of a testbed, whose responses can be delayed.
//!
//! It knows one name for each namespace, `host_name`, and those that a test adds. It listens in
//! the namespace of the clients. Only the processes of the testbed use it: their
//! `/etc/resolv.conf` is replaced in the testbed's private mount namespace.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use parking_lot::Mutex;

use super::{Namespace, testbed::NETWORK};

const HEADER_BYTES: usize = 12;

/// Largest message over UDP (RFC 1035).
const MESSAGE_BYTES: usize = 512;

/// Type and class of a query for an IPv4 address.
const A_IN: [u8; 4] = [0, 1, 0, 1];

/// Maximum number of pending responses. Further queries are dropped.
const MAX_PENDING: usize = 4096;

/// Resolution of the delays.
const POLL: Duration = Duration::from_millis(20);

/// Returns the host name of the namespace with this number.
#[must_use]
pub(crate) fn host_name(namespace: usize) -> String {
    format!("host-{namespace}.weir.test")
}

/// A running name server. It stops when it is dropped.
pub struct NameServer(Arc<Shared>);

#[derive(Default)]
struct Shared {
    delay_ms: AtomicU64,
    delayed: AtomicU64,
    names: Mutex<Names>,
}

type Names = BTreeMap<String, Vec<Ipv4Addr>>;

impl NameServer {
    /// Listens at `address` in `namespace`, and makes that the only name server of all
    /// processes that share its mounts. The resolver's files are written to `dir`.
    pub(crate) fn start(namespace: &Namespace, address: Ipv4Addr, dir: &Path) -> Result<Self> {
        let socket = namespace.run(move || UdpSocket::bind((address, 53)))??;
        socket.set_read_timeout(Some(POLL))?;
        for (name, text) in [
            ("resolv.conf", format!("nameserver {address}\n")),
            // Otherwise a lookup may go to a resolver daemon of this machine.
            ("nsswitch.conf", "hosts: files dns\n".to_owned()),
        ] {
            let file = dir.join(name);
            let target = format!("/etc/{name}");
            fs::write(&file, text)?;
            namespace.command("mount", &["--bind", &file.to_string_lossy(), &target])?;
        }
        let shared = Arc::<Shared>::default();
        let weak = Arc::downgrade(&shared);
        let thread = thread::Builder::new().name("name server".into());
        thread.spawn(move || serve(&socket, &weak))?;
        Ok(NameServer(shared))
    }

    /// Sets the addresses of a name. Responses list them in this order.
    pub fn set_addresses(&self, name: &str, addresses: Vec<Ipv4Addr>) {
        self.0.names.lock().insert(name.to_owned(), addresses);
    }

    /// Delays the responses to all queries from now on.
    pub(crate) fn set_delay(&self, delay: Duration) {
        let delay_ms = delay.as_millis() as u64;
        self.0.delay_ms.store(delay_ms, Ordering::Relaxed);
    }

    /// Returns the number of queries that have been delayed so far.
    #[must_use]
    pub fn delayed(&self) -> u64 {
        self.0.delayed.load(Ordering::Relaxed)
    }
}

fn serve(socket: &UdpSocket, shared: &Weak<Shared>) {
    let mut pending: VecDeque<(Instant, Vec<u8>, SocketAddr)> = VecDeque::new();
    let mut query = [0; MESSAGE_BYTES];
    while let Some(shared) = shared.upgrade() {
        if let Ok((length, client)) = socket.recv_from(&mut query)
            && let Some(response) = respond(&query[..length], &shared.names.lock())
            && pending.len() < MAX_PENDING
        {
            let delay = Duration::from_millis(shared.delay_ms.load(Ordering::Relaxed));
            let delayed = u64::from(!delay.is_zero());
            shared.delayed.fetch_add(delayed, Ordering::Relaxed);
            pending.push_back((Instant::now() + delay, response, client));
        }
        pending.retain(|(due, response, client)| {
            let is_due = *due <= Instant::now();
            if is_due {
                // A resolver repeats a query whose response is lost.
                let _ = socket.send_to(response, client);
            }
            !is_due
        });
    }
}

/// Returns the response to a query: addresses, an empty answer for other record types, or NXDOMAIN.
fn respond(query: &[u8], names: &Names) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut at = HEADER_BYTES;
    while let length @ 1.. = usize::from(*query.get(at)?) {
        labels.push(str::from_utf8(query.get(at + 1..at + 1 + length)?).ok()?);
        at += 1 + length;
    }
    let question = query.get(HEADER_BYTES..at + 1 + A_IN.len())?;
    let name = labels.join(".");
    let octet = (1..=u8::MAX).find(|octet| host_name(usize::from(*octet)) == name);
    let [a, b, c] = NETWORK;
    let own = octet.map(|octet| vec![Ipv4Addr::new(a, b, c, octet)]);
    let addresses = own.or_else(|| names.get(&name).cloned());
    let code = if addresses.is_some() { 0 } else { 3 };
    let addresses = addresses.filter(|_| question.ends_with(&A_IN));
    let addresses = addresses.unwrap_or_default();
    let answers = u8::try_from(addresses.len()).ok()?;
    let mut response = query[..2].to_vec();
    // A recursive response with one question.
    response.extend([0x81, 0x80 | code, 0, 1, 0, answers, 0, 0, 0, 0]);
    response.extend(question);
    for address in addresses {
        // A pointer to the name in the question, a TTL of 0, and four bytes of data.
        let record: [&[u8]; 4] = [&[0xc0, 12], &A_IN, &[0, 0, 0, 0, 0, 4], &address.octets()];
        response.extend(record.concat());
    }
    Some(response)
}
