//! Counts the connections of each caller.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;
use weir_auth::access::Identity;

/// The key by which a caller is counted: its machine's address, or its authenticated identity.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Holder {
    Machine(IpAddr),
    Proven(Identity),
}

/// A connection count for each [`Holder`]. Only holders with a nonzero count take memory.
#[derive(Default)]
pub(super) struct Quota {
    /// The counts. The blocking mutex is held only to change one of them.
    held: Mutex<HashMap<Holder, usize>>,
}

/// A guard that counts against a quota until it is dropped.
pub(super) struct QuotaPermit {
    quota: Arc<Quota>,
    holder: Holder,
}

impl Holder {
    /// Returns the holder for a client address. For IPv6 this is the /64 network, because a machine
    /// can change the rest of its address freely.
    pub(super) fn machine(address: IpAddr) -> Self {
        Self::Machine(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }

    /// Returns the holder for an authenticated identity, or `None` if the caller is not
    /// authenticated.
    pub(super) fn proven(identity: &Identity) -> Option<Self> {
        let is_proven = !matches!(
            identity,
            Identity::Anonymous | Identity::Expired | Identity::Rejected(_)
        );
        is_proven.then(|| Self::Proven(identity.clone()))
    }
}

impl Quota {
    /// Increments the holder's count. Returns `None` if it has already reached `limit`, which must
    /// be at least one.
    pub(super) fn take(self: &Arc<Self>, holder: Holder, limit: usize) -> Option<QuotaPermit> {
        let mut held = self.held.lock();
        let count = held.entry(holder.clone()).or_default();
        (*count < limit).then(|| {
            *count += 1;
            let quota = Arc::clone(self);
            QuotaPermit { quota, holder }
        })
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut held = self.quota.held.lock();
        match held.get_mut(&self.holder) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(held.remove(&self.holder)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_holder_has_its_own_limit_and_is_forgotten_afterwards() {
        let quota = Arc::<Quota>::default();
        let take = |address: &str| quota.take(Holder::machine(address.parse().unwrap()), 2);
        let permits = ["2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8:1::1"].map(take);
        assert_eq!(
            permits.each_ref().map(Option::is_some),
            [true, true, false, true]
        );
        drop(permits);
        assert!(quota.held.lock().is_empty());
    }
}
