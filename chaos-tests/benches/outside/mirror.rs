//! A first pull through an empty mirror, compared with a direct pull from its upstream.

use anyhow::{Context, Result};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        link::Link,
        support::{one_node, report, run_weir},
        wait::until,
    },
};

use super::cluster::{Setup, TIMEOUT, pull_seconds, push_and_settle};
use crate::common::{DISTANT, imported_tree::ImportedTree, launcher::Cluster, table::Figures};

/// One node that has the artifact.
pub(super) struct Upstream<'a> {
    tree: &'a ImportedTree,
    cluster: Cluster,
    link: Link,
}

impl<'a> Upstream<'a> {
    pub(super) fn start(trial: &Trial, tree: &'a ImportedTree) -> Result<Self> {
        let options = Options {
            directory: "upstream",
            ..one_node(false)
        };
        let mut cluster = Cluster::start(trial, options)?;
        push_and_settle(tree, &mut cluster)?;
        let url = cluster.url();
        // The first run of BuildStream on a machine is slower.
        pull_seconds(tree, url)?;
        let link = Link::new(DISTANT)?;
        Ok(Self {
            tree,
            cluster,
            link,
        })
    }

    pub(super) fn measure_mirrors(&self, setup: Setup<'_>, figures: &mut Figures) -> Result<()> {
        self.measure(setup, "Near", self.cluster.url(), figures)?;
        let far = format!("http://{}", self.link.to(self.cluster.address()?.socket)?);
        let downloaded = || self.link.bytes()[1];
        let before = downloaded();
        self.measure(setup, "25 ms away", &far, figures)?;
        // The direct pull has sent the artifact once.
        let traffic = (downloaded() - before) as f64 / self.tree.bytes()? as f64 - 1.0;
        figures.add("Traffic from the upstream ÷ artifact", traffic);
        setup.report_budget(figures);
        Ok(())
    }

    fn measure(&self, setup: Setup<'_>, at: &str, url: &str, figures: &mut Figures) -> Result<()> {
        let direct = pull_seconds(self.tree, url)?;
        let measured = setup.start()?;
        let mirror = &measured.cluster;
        run_weir(&mirror.fleet, 0, &["upstream", "add", "up", url])?;
        let first = pull_seconds(self.tree, mirror.url())?;
        until("the mirror to publish the ref", TIMEOUT, || {
            Ok(mirror.fleet.refs(0)?.pop())
        })?;
        let first_requests = blob_requests(&mirror.fleet)?;
        // This pull is not timed, so it need not wait for compression to finish.
        pull_seconds(self.tree, mirror.url())?;
        let second_requests = blob_requests(&mirror.fleet)? - first_requests;

        for (row, result) in [
            ("direct pull, s", direct),
            ("first pull through the mirror, s", first),
            ("mirror ÷ direct (target: 1.2)", first / direct),
            ("blob requests of the first pull", first_requests),
            (
                "blob requests of the second pull (target: 0)",
                second_requests,
            ),
        ] {
            figures.add(format!("{at}: {row}"), result);
        }
        measured.report_memory(at, figures)
    }
}

/// Returns the number of blob requests that all nodes have sent to the upstream.
fn blob_requests(fleet: &Fleet) -> Result<f64> {
    let of_node = |node| {
        let (_, rows) = report(fleet, node, &["upstream", "list"])?;
        let requests = rows[0]["blob_requests"].as_f64();
        requests.with_context(|| format!("no blob_requests in {rows}"))
    };
    fleet.members().into_iter().map(of_node).sum()
}
