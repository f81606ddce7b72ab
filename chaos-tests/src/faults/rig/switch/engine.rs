//! The packet loop of the switch, which runs on its own thread.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Shared;

/// Maximum size of an IPv4 packet.
const MAX_PACKET_BYTES: usize = 65_536;

/// Maximum number of packets to read from one port before moving to the next.
const BURST: usize = 64;

/// Maximum number of bytes in flight. Further packets are dropped. This fits ten links of 100
/// Mbit/s with half a second of queue each.
const MAX_BYTES_IN_FLIGHT: usize = 64 << 20;

/// Longest pause between two checks of the state.
const IDLE: Duration = Duration::from_secs(1);

/// A packet in flight: arrival time, sequence number, destination port and content. The heap
/// returns the earliest first.
type InFlight = Reverse<(Duration, u64, usize, Vec<u8>)>;

/// Moves packets until the switch is closed.
pub(super) fn run(shared: &Shared, start: Instant) {
    let mut heap: BinaryHeap<InFlight> = BinaryHeap::new();
    let mut bytes_waiting = 0;
    let mut sent = 0;
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    loop {
        let Some(ports) = shared.open_ports() else {
            return;
        };
        let ready = wait(shared, &ports, heap.peek(), start);
        let now = start.elapsed();
        while let Some(Reverse((at, ..))) = heap.peek()
            && *at <= now
            && let Some(Reverse((_, _, to, packet))) = heap.pop()
        {
            bytes_waiting -= packet.len();
            shared.deliver(to, &packet);
        }
        for from in ready {
            for _ in 0..BURST {
                let Ok(length) = rustix::io::read(&ports[from], &mut buffer[..]) else {
                    break;
                };
                let packet = &buffer[..length];
                let Some((to, arrival)) = shared.decide(from, packet, now) else {
                    continue;
                };
                for _ in 0..1 + u8::from(arrival.twice) {
                    if arrival.at <= now {
                        shared.deliver(to, packet);
                    } else if bytes_waiting + length <= MAX_BYTES_IN_FLIGHT {
                        sent += 1;
                        bytes_waiting += length;
                        heap.push(Reverse((arrival.at, sent, to, packet.to_vec())));
                    }
                }
            }
        }
    }
}

/// Waits until a port is readable, a packet in flight is due, or the state changes. Returns the
/// readable ports.
fn wait(
    shared: &Shared,
    ports: &[Arc<OwnedFd>],
    next: Option<&InFlight>,
    start: Instant,
) -> Vec<usize> {
    let timeout = next.map_or(IDLE, |Reverse((at, ..))| {
        at.saturating_sub(start.elapsed()).min(IDLE)
    });
    let timeout = Timespec {
        tv_sec: timeout.as_secs() as i64,
        tv_nsec: i64::from(timeout.subsec_nanos()),
    };
    let all = [shared.wake.as_fd()]
        .into_iter()
        .chain(ports.iter().map(|port| port.as_fd()));
    let mut polled: Vec<_> = all
        .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
        .collect();
    // An interrupted poll is harmless, because the caller loops.
    let _ = poll(&mut polled, Some(&timeout));
    let is_ready = |one: &PollFd<'_>| one.revents().contains(PollFlags::IN);
    if is_ready(&polled[0]) {
        let mut count = [0; 8];
        let _ = rustix::io::read(&shared.wake, &mut count);
    }
    (0..ports.len())
        .filter(|port| is_ready(&polled[port + 1]))
        .collect()
}
