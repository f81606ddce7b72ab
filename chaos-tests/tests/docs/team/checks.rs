//! The checks that run after each step of the team. The expected permissions are read from the
//! guide.

use std::{
    collections::{HashMap, HashSet},
    fmt::Write,
    fs,
};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, de::IgnoredAny};
use sha2::{Digest, Sha256};

use super::{
    PAGE,
    gitlab::{DEVELOPERS, FIRMWARE, JOBS, OTHERS, PEOPLE, TOKEN, USER},
};
use crate::{
    deployment::{Deployment, WORKSTATION},
    root,
    runner::Runner,
};

/// A file of the private project.
pub(super) const SECRET: &str = "The secret of the firmware";

/// Instances without a column in the table, to which the column of their parent applies. They are
/// another author's instance, the instances that a job would get from the other project's commands,
/// and a release instance.
const NESTED_INSTANCES: [&str; 4] = [
    "os/mr/21/2002",
    "os/mr/22/1001",
    "firmware/mr/21/1001",
    "firmware/release",
];

/// The files on the workstation with the tokens of other pages, and the rows that apply to them.
/// A file that does not exist stands for an anonymous visitor.
const STORED_TOKENS: [(&str, &str); 4] = [
    ("prometheus.token", DEVELOPERS),
    (TOKEN, OTHERS),
    ("nightly.token", OTHERS),
    ("no.token", OTHERS),
];

/// A full check sends a thousand requests. While the rules stay the same, it is spread over this
/// many steps.
const STRIDE: usize = 5;

#[derive(Clone, Copy, PartialEq, Debug)]
enum May {
    None,
    Pull,
    Push,
}

#[derive(Deserialize, Debug)]
pub(super) struct Ref {
    pub(super) instance: String,
    pub(super) archived: bool,
    uri: String,
    digest: String,
    pins: Vec<IgnoredAny>,
}

/// An HTTP request, and the response statuses that are correct for it.
struct Probe {
    caller: String,
    token: Option<String>,
    path: String,
    /// The body of a PUT request, or `None` for a GET request.
    body: Option<&'static str>,
    statuses: &'static [&'static str],
}

pub(super) struct Checks<'a> {
    runner: &'a Runner<Deployment>,
    /// The columns of the table.
    instances: Vec<String>,
    rows: HashMap<String, Vec<May>>,
    /// The instance in which each artifact was first seen, by its digest.
    origins: HashMap<String, String>,
    /// How often the permissions have been checked.
    round: usize,
}

impl<'a> Checks<'a> {
    pub(super) fn new(runner: &'a Runner<Deployment>) -> Result<Self> {
        let page = fs::read_to_string(root().join(PAGE))?;
        let lines = page.lines().skip_while(|line| !line.starts_with("| Who |"));
        let mut lines = lines
            .take_while(|line| line.starts_with('|'))
            .map(|line| Vec::from_iter(line.trim_matches('|').split('|').map(str::trim)));
        let head = lines.next().context("the guide has no table")?;
        let instances = head[1..].iter();
        let instances = instances.map(|instance| instance.trim_matches('`').replace("USER", USER));
        let may = |cell: &&str| match *cell {
            "None" => Ok(May::None),
            "Pull" => Ok(May::Pull),
            "Push" => Ok(May::Push),
            other => bail!("the table has the unknown permission {other:?}"),
        };
        let mut rows = HashMap::new();
        for cells in lines.skip(1) {
            let cells_of_row = cells[1..].iter().map(may).collect::<Result<_>>()?;
            rows.insert(cells[0].to_owned(), cells_of_row);
        }
        let tested = JOBS
            .iter()
            .map(|job| job.row)
            .chain(PEOPLE.map(|person| person.1));
        ensure!(
            tested.collect::<HashSet<_>>() == rows.keys().map(|key| &**key).collect(),
            "the table's rows differ from the test's: {rows:?}"
        );
        Ok(Self {
            runner,
            instances: instances.collect(),
            rows,
            origins: HashMap::new(),
            round: 0,
        })
    }

    /// Makes every caller write and read in every instance. The jobs of the private project try to
    /// upload its secret everywhere, and everybody tries to download it by its digest. Unless the
    /// rules are new, each caller tries only some instances, and different ones on the next call.
    pub(super) fn permissions(&mut self, are_rules_new: bool) -> Result<()> {
        self.round += 1;
        let stride = if are_rules_new { 1 } else { STRIDE };
        let columns = self.instances.iter().map(|instance| &**instance);
        let instances = Vec::from_iter(columns.chain(NESTED_INSTANCES));
        let jobs = JOBS
            .iter()
            .map(|job| (job.name, TOKEN, job.row, job.project == FIRMWARE));
        let people = PEOPLE.map(|person| (person.0, TOKEN, person.1, false));
        let stored = STORED_TOKENS.map(|(file, row)| (WORKSTATION, file, row, false));
        let mut probes = Vec::new();
        let callers = jobs.chain(people).chain(stored);
        for (offset, (machine, file, row, is_private)) in (self.round..).zip(callers) {
            let token = fs::read_to_string(self.runner.home(machine)?.join(file)).ok();
            let content = if is_private { SECRET } else { "Public" };
            for instance in instances.iter().skip(offset % stride).step_by(stride) {
                let requests = requests(instance, self.expected(row, instance), content);
                probes.extend(requests.into_iter().map(|(path, body, statuses)| Probe {
                    caller: format!("{machine}/{file}"),
                    token: token.as_deref().map(|token| token.trim().into()),
                    path,
                    body,
                    statuses,
                }));
            }
        }
        // The writes are complete before the reads look for them.
        let (writes, reads): (Vec<_>, _) =
            probes.into_iter().partition(|probe| probe.body.is_some());
        let failures = [self.send(&writes)?, self.send(&reads)?].concat();
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }

    /// Checks that private artifacts are only in private instances, and that no build of a merge
    /// request is pinned or has reached another kind of instance.
    pub(super) fn refs(&mut self) -> Result<()> {
        let mut refs = self.list_refs()?;
        // If one step has put an artifact into both kinds of instance, the merge request built it.
        refs.sort_by_key(|row| !is_merge_request_instance(&row.instance));
        for it in refs {
            ensure!(
                !it.uri.contains(":firmware/") || is_within(&it.instance, "firmware"),
                "a private artifact is published: {it:?}"
            );
            ensure!(
                it.pins.is_empty() || !is_merge_request_instance(&it.instance),
                "a merge request's build is pinned: {it:?}"
            );
            let origin = self.origins.entry(it.digest.clone());
            let origin = origin.or_insert_with(|| it.instance.clone());
            ensure!(
                is_merge_request_instance(&it.instance) || !is_merge_request_instance(origin),
                "this was built in {origin}: {it:?}"
            );
        }
        Ok(())
    }

    /// Runs the guide's script in every job. It must configure pushes exactly where the table allows
    /// them, and jobs in different rows must not share a local cache.
    pub(super) fn choices_of_jobs(&self) -> Result<()> {
        let mut users = HashMap::new();
        for job in &JOBS {
            let script = format!(
                ". ./{}.sh; echo $instance $XDG_CACHE_HOME; grep '^ *push: true' job.conf || :",
                job.repository()
            );
            let output = self.runner.run(job.name, &script)?;
            let words = Vec::from_iter(output.split_whitespace().map(str::to_owned));
            let [instance, directory, pushes @ ..] = &words[..] else {
                bail!("{}: {output}", job.name);
            };
            let may_push = self.expected(job.row, instance) == May::Push;
            ensure!(may_push != pushes.is_empty(), "{}: {output}", job.name);
            let row = *users.entry(directory.clone()).or_insert(job.row);
            ensure!(row == job.row, "{} shares {directory} with {row}", job.name);
        }
        Ok(())
    }

    pub(super) fn list_refs(&self) -> Result<Vec<Ref>> {
        let list = self.runner.run(WORKSTATION, "weir ref list --json")?;
        let documents = list.lines().filter(|line| line.starts_with('{'));
        Ok(documents
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?)
    }

    fn expected(&self, row: &str, instance: &str) -> May {
        let cells = self.instances.iter().zip(&self.rows[row]);
        let above = cells.filter(|(column, _)| is_within(instance, column));
        let nearest = above.max_by_key(|(column, _)| column.len());
        nearest.map_or(May::None, |(_, may)| *may)
    }

    /// Sends the requests with one `curl`, and describes those that got a wrong status.
    fn send(&self, probes: &[Probe]) -> Result<Vec<String>> {
        let mut transfers = Vec::new();
        for (number, probe) in probes.iter().enumerate() {
            let mut options = format!(
                "url = https://cache.example.com/{}\noutput = /dev/null\n\
                 write-out = \"{number} %{{http_code}}\\n\"\n",
                probe.path
            );
            if let Some(token) = &probe.token {
                writeln!(options, "header = \"Authorization: Bearer {token}\"")?;
            }
            if let Some(body) = probe.body {
                writeln!(options, "request = PUT\ndata-binary = \"{body}\"")?;
            }
            transfers.push(options);
        }
        let file = self.runner.home("prober")?.join("requests");
        fs::write(file, transfers.join("next\n"))?;
        let command = "curl --no-progress-meter --parallel --parallel-max 16 --config requests";
        let output = self.runner.run("prober", command)?;
        let statuses: HashMap<_, _> = output
            .lines()
            .filter_map(|line| line.split_once(' '))
            .collect();
        let failures = probes.iter().enumerate().filter_map(|(number, probe)| {
            let status = statuses.get(&*number.to_string()).unwrap_or(&"nothing");
            let method = probe.body.map_or("GET", |_| "PUT");
            (!probe.statuses.contains(status)).then(|| {
                format!(
                    "{}: {method} /{} returns {status} instead of {:?}",
                    probe.caller, probe.path, probe.statuses
                )
            })
        });
        Ok(failures.collect())
    }
}

/// Returns the path, the body and the correct statuses of each request that tests a permission.
fn requests(
    instance: &str,
    may: May,
    content: &'static str,
) -> Vec<(String, Option<&'static str>, &'static [&'static str])> {
    const DENIED: &[&str] = &["401", "403"];
    let write: &[&str] = if may == May::Push { &["200"] } else { DENIED };
    let (read, read_secret): (&[&str], &[&str]) = match may {
        May::None => (DENIED, DENIED),
        _ if is_within(instance, "firmware") => (&["200"], &["200"]),
        _ => (&["200"], &["404"]),
    };
    let mut requests = vec![
        (
            format!("{instance}/cas/{}", hash(content)),
            Some(content),
            write,
        ),
        (format!("{instance}/ac/{}", hash("action")), Some(""), write),
        (
            format!("{instance}/cas/{}", hash(SECRET)),
            None,
            read_secret,
        ),
    ];
    // Releases have no key-value space.
    if !instance.ends_with("release") {
        let key = format!("kv/{}/key", instance.replace('/', "~"));
        requests.extend([(key.clone(), Some(content), write), (key, None, read)]);
    }
    requests
}

fn hash(text: &str) -> String {
    let digits = Sha256::digest(text)
        .into_iter()
        .map(|byte| format!("{byte:02x}"));
    Vec::from_iter(digits).concat()
}

fn is_within(instance: &str, parent: &str) -> bool {
    format!("{instance}/").starts_with(&format!("{parent}/"))
}

fn is_merge_request_instance(instance: &str) -> bool {
    instance.contains("/mr/")
}
