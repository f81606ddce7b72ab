//! The TUN interface through which a namespace sends and receives packets.

use std::{net::Ipv4Addr, os::fd::OwnedFd, sync::Arc};

use anyhow::Result;
use rustix::fs::{Mode, OFlags, open as open_file};

use super::super::{ioctl, namespace::Namespace};

/// The name of the interface in each namespace.
const NAME: &str = "wire";

/// Creates an interface with this address in a namespace, and returns its descriptor. Reads and
/// writes are non-blocking, and transfer whole packets.
pub(in super::super) fn open(
    namespace: &Arc<Namespace>,
    address: Ipv4Addr,
    mtu: u32,
) -> Result<OwnedFd> {
    // The interface belongs to the network in which the file was opened.
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let tun = namespace.run(move || open_file("/dev/net/tun", flags, Mode::empty()))??;
    ioctl::attach(tun.try_clone()?, NAME)?;
    let mtu = mtu.to_string();
    let address = format!("{address}/24");
    namespace.command("ip", &["address", "add", &address, "dev", NAME])?;
    let up = ["link", "set", NAME, "mtu", &mtu, "txqueuelen", "1000", "up"];
    namespace.command("ip", &up)?;
    Ok(tun)
}

/// Replaces the address of a namespace's interface.
pub(in super::super) fn readdress(
    namespace: &Namespace,
    old: Ipv4Addr,
    new: Ipv4Addr,
) -> Result<()> {
    let old = format!("{old}/24");
    let new = format!("{new}/24");
    // Delete first. An address that is added second is secondary, and is deleted with the primary.
    namespace.command("ip", &["address", "del", &old, "dev", NAME])?;
    namespace.command("ip", &["address", "add", &new, "dev", NAME])?;
    Ok(())
}
