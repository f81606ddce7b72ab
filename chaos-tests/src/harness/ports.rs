//! Free ports on loopback, for nodes that are plain processes.
//!
//! Checking that a port is free is not enough: it is unbound until its node starts, and again while
//! the node is down, so a concurrent test could choose it too. Ports are therefore reserved, in
//! blocks, by binding the UDP port with the number of the block's first port. The kernel makes that
//! exclusive among all processes of a network namespace, and releases it when the process dies.

use std::{
    array,
    cell::RefCell,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::Range,
};

use anyhow::{Result, bail, ensure};

/// The ports to allocate from. They are below Linux's ephemeral range, which outgoing connections
/// use.
const PORTS: Range<u16> = 10_000..32_768;

/// Number of ports in one reservation, which is also the longest range.
const BLOCK: u16 = 100;

/// Number of ranges that are tried.
const TRIES: usize = 1_000;

thread_local! {
    // Reservations are per thread, since each trial has a thread, which may be in its own network
    // namespace.
    static RESERVED: RefCell<Reservations> = RefCell::default();
}

#[derive(Default)]
struct Reservations {
    guards: Vec<UdpSocket>,
    /// The ports of the latest block that were not handed out yet.
    unused: Range<u16>,
}

/// Returns distinct free ports, which stay reserved until the calling thread ends.
pub fn free<const N: usize>() -> Result<[SocketAddr; N]> {
    let first = free_range(u16::try_from(N)?)?;
    Ok(array::from_fn(|index| address(first + index as u16)))
}

/// Returns the first of `count` consecutive free ports, which stay reserved until the calling
/// thread ends.
pub fn free_range(count: u16) -> Result<u16> {
    ensure!(count <= BLOCK, "a range has at most {BLOCK} ports");
    let is_free = |port| TcpListener::bind(address(port)).is_ok();
    for _ in 0..TRIES {
        let reserved = RESERVED.with_borrow_mut(|reserved| reserved.take(count));
        // Other programs ignore the reservations.
        if let Some(first) = reserved.filter(|first| (*first..first + count).all(is_free)) {
            return Ok(first);
        }
    }
    bail!("no {count} consecutive free ports in {PORTS:?}")
}

impl Reservations {
    /// Returns the first of the next `count` ports, or `None` if the chosen block is already
    /// reserved.
    fn take(&mut self, count: u16) -> Option<u16> {
        if self.unused.len() < usize::from(count) {
            let blocks = (PORTS.end - PORTS.start) / BLOCK;
            let start = PORTS.start + BLOCK * rand::random_range(0..blocks);
            self.guards.push(UdpSocket::bind(address(start)).ok()?);
            self.unused = start..start + BLOCK;
        }
        let first = self.unused.start;
        self.unused.start += count;
        Some(first)
    }
}

fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
