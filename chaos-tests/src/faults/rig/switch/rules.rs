//! Decides whether and when a packet arrives. The result depends only on the rules, the state of
//! the link, a seeded random generator and the time.

use std::{collections::BTreeMap, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::Serialize;

/// Extra delay of a reordered packet, which lets later packets overtake it.
const REORDER_HOLD: Duration = Duration::from_millis(5);

/// Queue length of a rate-limited link. Further packets are dropped, as by a router with a full
/// queue.
const QUEUE_LIMIT: Duration = Duration::from_millis(500);

/// The properties of one direction between two namespaces. The default delivers every packet
/// immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Link {
    /// Whether all packets are dropped.
    pub cut: bool,
    /// Latency of every packet.
    pub delay: Duration,
    /// Maximum random latency that is added to `delay`.
    pub jitter: Duration,
    /// Fraction of packets that are lost, from 0 to 1.
    pub loss: f64,
    /// Fraction of packets that arrive twice.
    pub duplicate: f64,
    /// Fraction of packets that are reordered.
    pub reorder: f64,
    /// Bandwidth limit in bits per second.
    pub rate: Option<u64>,
    /// Queue length of a rate-limited link, if it is longer than the default of half a second.
    pub queue: Duration,
}

impl Link {
    /// A link that drops all packets.
    pub const CUT: Link = Link {
        cut: true,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        loss: 0.0,
        duplicate: 0.0,
        reorder: 0.0,
        rate: None,
        queue: Duration::ZERO,
    };

    /// Returns the combined effect of two links in series.
    pub fn and(self, other: Link) -> Link {
        let either = |one: f64, two: f64| 1.0 - (1.0 - one) * (1.0 - two);
        Link {
            cut: self.cut || other.cut,
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
            loss: either(self.loss, other.loss),
            duplicate: either(self.duplicate, other.duplicate),
            reorder: either(self.reorder, other.reorder),
            rate: match (self.rate, other.rate) {
                (Some(one), Some(two)) => Some(one.min(two)),
                (one, two) => one.or(two),
            },
            queue: self.queue.max(other.queue),
        }
    }
}

/// A source port and a destination port.
pub type Pair = (usize, usize);

/// Layers of rules, so that faults can be combined and removed independently.
#[derive(Debug, Default)]
pub(super) struct Rules {
    layers: BTreeMap<u64, BTreeMap<Pair, Link>>,
    next: u64,
    /// The combined effect of all layers.
    combined: BTreeMap<Pair, Link>,
}

impl Rules {
    pub(super) fn add_layer(&mut self, links: BTreeMap<Pair, Link>) -> u64 {
        let id = self.next;
        self.next += 1;
        self.layers.insert(id, links);
        self.combine();
        id
    }

    pub(super) fn lift(&mut self, id: u64) -> bool {
        let found = self.layers.remove(&id).is_some();
        self.combine();
        found
    }

    pub(super) fn link(&self, pair: Pair) -> Link {
        self.combined.get(&pair).copied().unwrap_or_default()
    }

    fn combine(&mut self) {
        self.combined.clear();
        for (pair, link) in self.layers.values().flatten() {
            let before = self.combined.entry(*pair).or_default();
            *before = before.and(*link);
        }
    }
}

/// The state that one direction keeps between packets.
#[derive(Debug)]
pub(super) struct Wire {
    rng: SmallRng,
    /// The time at which a rate-limited link can send the next packet.
    free_at: Duration,
    /// Arrival time of the previous packet, which keeps jitter from reordering packets.
    last_at: Duration,
    pub(super) counts: Counts,
}

/// Packet counts of a direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Delivered packets, each counted once.
    pub passed: u64,
    /// Total size of the delivered packets.
    pub bytes: u64,
    /// Lost packets, for whatever reason.
    pub lost: u64,
    /// Delivered packets that arrived twice.
    pub doubled: u64,
    /// Delivered packets that were overtaken.
    pub(crate) overtaken: u64,
}

impl Wire {
    pub(super) fn new(seed: u64, (from, to): Pair) -> Wire {
        let seed = seed ^ ((from as u64) << 32 | to as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Wire {
            rng: SmallRng::seed_from_u64(seed),
            free_at: Duration::ZERO,
            last_at: Duration::ZERO,
            counts: Counts::default(),
        }
    }

    /// Returns when a packet that is sent at `now` arrives, and whether it arrives twice. Returns
    /// `None` if it is lost.
    pub(super) fn send(&mut self, link: &Link, now: Duration, bytes: usize) -> Option<Arrival> {
        let arrival = self.decide(link, now, bytes);
        match &arrival {
            None => self.counts.lost += 1,
            Some(arrival) => {
                self.counts.passed += 1;
                self.counts.bytes += bytes as u64;
                self.counts.doubled += u64::from(arrival.twice);
            }
        }
        arrival
    }

    fn decide(&mut self, link: &Link, now: Duration, bytes: usize) -> Option<Arrival> {
        if link.cut || self.happens(link.loss) {
            return None;
        }
        let mut at = now;
        if let Some(rate) = link.rate {
            let start = self.free_at.max(now);
            if start - now > link.queue.max(QUEUE_LIMIT) {
                return None;
            }
            let takes = Duration::from_secs_f64(bytes as f64 * 8.0 / rate.max(1) as f64);
            self.free_at = start + takes;
            at = self.free_at;
        }
        at += link.delay;
        if !link.jitter.is_zero() {
            at += self.rng.random_range(Duration::ZERO..=link.jitter);
        }
        at = at.max(self.last_at);
        let twice = self.happens(link.duplicate);
        if self.happens(link.reorder) {
            self.counts.overtaken += 1;
            at += REORDER_HOLD;
        } else {
            self.last_at = at;
        }
        Some(Arrival { at, twice })
    }

    fn happens(&mut self, share: f64) -> bool {
        // A probability of 0 uses no random number, so packets without faults do not advance the
        // generator.
        share > 0.0 && self.rng.random::<f64>() < share
    }
}

/// See [`Wire::send`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Arrival {
    pub(super) at: Duration,
    pub(super) twice: bool,
}
