//! The two `ioctl` requests that have no safe Rust wrapper.
//!
//! They run in `perl`, which every Debian system has and which starts in a few milliseconds. This
//! workspace forbids unsafe code, and a few requests per run do not justify an exception. `perl`
//! shares the open file with the caller, so its changes persist.

use std::{
    os::fd::OwnedFd,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Result;

use super::namespace::finish;

/// TUNSETIFF with IFF_TUN and IFF_NO_PI: the open `/dev/net/tun` on standard
/// input becomes the interface of this name.
const ATTACH: &str = "my $request = pack('a16 S x22', $ARGV[0], 0x1001);
    ioctl(STDIN, 0x400454ca, $request) or die \"TUNSETIFF: $!\\n\";";

/// The GOINGDOWN request of ext4 and XFS, which stops the file system without flushing its journal.
const GOING_DOWN: &str = "open(my $root, '<', $ARGV[0]) or die \"$ARGV[0]: $!\\n\";
    my $flags = pack('I', 2);
    ioctl($root, 0x8004587d, $flags) or die \"GOINGDOWN: $!\\n\";";

/// Attaches an open `/dev/net/tun` to a new interface `name`, in the network namespace in which the
/// file was opened.
pub(super) fn attach(tun: OwnedFd, name: &str) -> Result<()> {
    let mut perl = Command::new("perl");
    perl.args(["-e", ATTACH, name]).stdin(Stdio::from(tun));
    finish(perl).map(drop)
}

/// Stops the file system at `mount` as a power cut would.
pub(super) fn going_down(mount: &Path) -> Result<()> {
    let mut perl = Command::new("perl");
    perl.args(["-e", GOING_DOWN])
        .arg(mount)
        .stdin(Stdio::null());
    finish(perl).map(drop)
}
