//! The diagnosis of a cluster that is not healthy: the causes, what builds notice, and what to do.

use weir_core::{report::VolumeState, types::units::display::names_text};

use super::{
    ClusterStatus, GUARANTEES, Health, NodeStatus, count_phrase, duration_text, guarantees_text,
    share_text,
};

/// What the status and the dashboard say first, in this order. All lists are empty in a healthy
/// cluster.
#[derive(Default)]
pub struct Diagnosis {
    causes: Vec<String>,
    effects: Vec<String>,
    remedies: Vec<String>,
}

impl Diagnosis {
    /// Returns the parts that have any lines, each with its label.
    pub fn parts(&self) -> impl Iterator<Item = (&'static str, &[String])> {
        let parts = [
            ("cause", &self.causes[..]),
            ("builds", &self.effects[..]),
            ("to do", &self.remedies[..]),
        ];
        parts.into_iter().filter(|(_, lines)| !lines.is_empty())
    }
}

/// The reason why a cluster stores no pushes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PushFailure {
    TooFewVolumes,
    NoLeader,
    NoSpace,
}

impl PushFailure {
    /// Decides from the volumes of the owners that respond, of which an upload needs `quorum`.
    pub fn of(has_leader: bool, volumes: &[VolumeState], quorum: usize) -> Option<Self> {
        let working = volumes.iter().filter(|state| state.is_working());
        if working.clone().count() < quorum {
            Some(Self::TooFewVolumes)
        } else if !has_leader {
            Some(Self::NoLeader)
        } else {
            let accepting = working.filter(|state| **state != VolumeState::Refusing);
            (accepting.count() < quorum).then_some(Self::NoSpace)
        }
    }

    /// Describes the failure without naming a node, so that every client may read it.
    pub fn text(self) -> &'static str {
        match self {
            Self::TooFewVolumes => "pushes and uploads fail, because too few nodes can store them",
            Self::NoLeader => "pushes of artifacts fail, because the cluster has no leader",
            Self::NoSpace => "pushes and uploads are not stored, because the cache is full",
        }
    }
}

impl ClusterStatus {
    /// Returns the state in words. Unlike [`Health::name`], it does not call a cluster unavailable
    /// from which clients can pull.
    pub fn state_text(&self) -> &'static str {
        let health = self.health();
        if health != Health::Unavailable {
            health.name()
        } else if self.unreadable_slots() > 0 || self.ref_reads_fail() {
            "partly unavailable"
        } else if self.stores_nothing() {
            "read-only"
        } else {
            Health::Degraded.name()
        }
    }

    pub fn diagnosis(&self) -> Diagnosis {
        if self.health() == Health::Healthy {
            return Diagnosis::default();
        }
        let causes = self.promises.iter().map(|guarantee| {
            let since = duration_text(guarantee.since_seconds);
            format!("{}; since {since}", guarantee.what)
        });
        let mut causes = Vec::from_iter(causes);
        let remedies = self
            .promises
            .iter()
            .map(|guarantee| guarantee.remedy.clone());
        let mut remedies = Vec::from_iter(remedies.filter(|remedy| !remedy.is_empty()));
        // A degradation that follows from another one has no remedy of its own.
        if remedies.is_empty() {
            let ends = self.promises.iter();
            remedies.extend(ends.map(|guarantee| format!("this lasts until {}", guarantee.until)));
        }
        if causes.is_empty() {
            causes.clone_from(&self.weaker);
        }
        let of_archive = self.archive_troubles();
        if !of_archive.is_empty() {
            causes.extend(of_archive);
            remedies.push("see `weir archive status`".into());
        }
        remedies.dedup();
        Diagnosis {
            causes,
            effects: self.effects(),
            remedies,
        }
    }

    /// Returns a line with the numbers and names of the degraded guarantees, if there are any.
    pub fn degraded_guarantees_text(&self) -> Option<String> {
        let numbers = GUARANTEES.iter().map(|(number, _)| *number);
        let numbers = Vec::from_iter(numbers.filter(|number| self.degrades(number))).join(", ");
        (!numbers.is_empty()).then(|| format!("guarantees affected: {}", guarantees_text(&numbers)))
    }

    /// Returns `true` if there is no leader, or if too few owners have a working volume. An owner
    /// that has just rejected a blob still counts, since it may accept the next.
    pub(super) fn stores_nothing(&self) -> bool {
        self.push_failure()
            .is_some_and(|failure| failure != PushFailure::NoSpace)
    }

    /// Returns the number of slots whose blobs cannot be read. A fenced volume counts as no copy,
    /// but it still serves reads.
    pub(super) fn unreadable_slots(&self) -> u64 {
        let is_fenced = |node: &NodeStatus| node.volume == VolumeState::Fenced;
        let serves = |node: &NodeStatus| node.is_up() && node.volume != VolumeState::Stalled;
        if self.nodes.iter().any(is_fenced) && self.nodes.iter().all(serves) {
            0
        } else {
            self.copies.none
        }
    }

    /// Returns the number of copies that each blob should have.
    pub(super) fn width(&self) -> u64 {
        let owners = self.epochs.first().map_or(0, |epoch| epoch.owners);
        owners.min(self.replicas.into())
    }

    fn push_failure(&self) -> Option<PushFailure> {
        let owners = self
            .nodes
            .iter()
            .filter(|node| node.slots > 0 && node.is_up());
        let volumes = Vec::from_iter(owners.map(|node| node.volume));
        let quorum = self.width().min(self.write_quorum.into());
        PushFailure::of(self.leader.is_some(), &volumes, quorum as usize)
    }

    /// Returns `true` if the node that was asked can serve no ref, for lack of a quorum.
    fn ref_reads_fail(&self) -> bool {
        let is_alone = self
            .node(&self.seen_by)
            .is_some_and(|node| node.serves_alone);
        self.leader.is_none()
            && match self.read_mode() {
                "available" => false,
                mode => !is_alone && (self.nodes.len() > 1 || mode == "linearizable"),
            }
    }

    fn read_mode(&self) -> &str {
        let setting = self
            .settings
            .iter()
            .find(|setting| setting.name == "refs.reads");
        setting.map_or("available", |setting| &setting.value)
    }

    fn degrades(&self, number: &str) -> bool {
        let mut numbers = self
            .promises
            .iter()
            .flat_map(|guarantee| guarantee.promise.split(", "));
        numbers.any(|text| text == number)
    }

    /// Describes what builds notice.
    fn effects(&self) -> Vec<String> {
        let pushes = match self.push_failure() {
            Some(failure) => failure.text(),
            // Each degradation of P4 is a node that cannot propose.
            None if self.degrades("P4") => "pushes work, but not through every node",
            None => "pushes work",
        };
        let mut effects = vec![format!("{}; {pushes}", self.pulls_text())];
        let (down, up): (Vec<_>, Vec<_>) = self.nodes.iter().partition(|node| !node.is_up());
        // Unlike a blob, a record needs a quorum of its own owners.
        let failed = up.iter().filter(|node| !node.volume.is_working());
        let lost = Vec::from_iter(failed.chain(&down).filter(|node| node.slots > 0));
        let is_majority_lost = !lost.is_empty() && 2 * lost.len() as u64 >= self.width();
        if is_majority_lost || lost.iter().any(|node| self.results_need(&node.name)) {
            effects.push("action results and key-value entries may miss, or not be stored".into());
        }
        if !down.is_empty() {
            let names = names_text(down.iter().map(|node| node.name.clone()).collect());
            effects.push(format!(
                "clients that use only {names} may not reach the cache"
            ));
        }
        if self.degrades("P13") {
            effects.push("clients reject a node while it has no valid certificate".into());
        }
        effects
    }

    /// Returns `true` if the quorums of action results need a node even while all others work.
    fn results_need(&self, name: &str) -> bool {
        let mut singles = self.singles.iter();
        singles.any(|loss| loss.node == name && loss.loss.slots_without_updates > 0)
    }

    fn pulls_text(&self) -> String {
        match (self.unreadable_slots(), self.damaged_refs.len()) {
            _ if self.ref_reads_fail() => match self.read_mode() {
                "linearizable" => {
                    "pulls of artifacts fail, because refs.reads is linearizable".into()
                }
                _ => "pulls of artifacts miss, and after a minute all others too".into(),
            },
            (0, 0) => "pulls work".into(),
            (0, refs) => {
                let refs = count_phrase(refs, "pinned or archived ref", "pinned or archived refs");
                format!("pulls work, except for {refs}")
            }
            (slots, _) => format!(
                "pulls may miss, because {} cannot be read",
                share_text(slots)
            ),
        }
    }
}
