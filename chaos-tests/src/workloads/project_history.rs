//! A realistic cache history, built by real BuildStream: a release, a library change that rebuilds
//! all its dependents, a failed build, and an element that is not reproducible.
//!
//! ```text
//! image.bst ─► tools/curl.bst ─► libs/zlib.bst ─► base.bst, src.bst
//! ```

use std::fs;

use anyhow::{Result, ensure};

use crate::{
    harness::{fleet::Fleet, support::run_weir},
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

/// A file of `tools/curl.bst`. A browser would run its name and its content unless they are
/// escaped.
pub const HOSTILE_FILE: &str = "<img src=x onerror=alert(1)>.html";

/// The name of the pin on the first build.
pub(crate) const RELEASE: &str = "2026.12";

const ZLIB: &str = r#"
  - echo "compiling zlib with %{cflags}"
  - mkdir -p %{install-root}/usr/lib && cd %{install-root}/usr/lib
    && (echo %{cflags}; cat /src/large) > libz.so.1 && busybox ln -s libz.so.1 libz.so
"#;

const CURL: &str = r#"
  - printf '\033[31mwarning\033[0m <script>alert(1)</script>\n'
  - mkdir -p %{install-root}/usr/bin && cd %{install-root}
    && sha256sum /usr/lib/libz.so.1 > usr/bin/curl && chmod +x usr/bin/curl
  - echo '<script>alert(1)</script>' > '%{install-root}/<img src=x onerror=alert(1)>.html'
"#;

const IMAGE: &str = r#"
  - mkdir -p %{install-root}/etc %{install-root}/usr/share %{install-root}/boot
  - cp -r /bin %{install-root}/ && cp -r /usr/bin %{install-root}/usr/
  - cp -r /src/small %{install-root}/usr/share/locale && cp /src/large %{install-root}/boot/vmlinuz
  - echo NAME=os > %{install-root}/etc/os-release
  - find %{install-root} -type f | wc -l
"#;

const STAMP: &str = "\n  - busybox head -c 16 /dev/urandom > %{install-root}/build-id\n";
const BROKEN: &str = "\n  - echo 'undefined reference to main' && exit 2\n";

pub struct ProjectHistory {
    pub project: Project,
    /// The machine that has built everything.
    pub builder: Machine,
    bst: BuildStream,
}

impl ProjectHistory {
    /// Builds through all three nodes of a cluster without access rules.
    pub fn build(fleet: &Fleet) -> Result<Self> {
        let trial = fleet.trial();
        let bst = BuildStream::install(trial, Release::Two)?;
        let remotes = |node: usize| Remotes::artifacts(&fleet.node(node).client);
        let this = Self {
            project: Project::for_trial(trial, SourceKind::Local, 4_900)?,
            builder: Machine::new(trial, &bst, "builder", &remotes(0))?,
            bst,
        };
        let project = &this.project;
        let builder = &this.builder;
        this.name_project("os")?;
        this.write("libs/zlib", "src.bst", "-O2", ZLIB)?;
        this.write("tools/curl", "libs/zlib.bst", "", CURL)?;
        this.write("image", "src.bst, tools/curl.bst", "", IMAGE)?;
        this.write("stamp", "", "", STAMP)?;
        this.write("broken", "", "", BROKEN)?;
        builder.bst(project, &["build", "image.bst", "stamp.bst"])?;
        run_weir(
            fleet,
            0,
            &[
                "ref",
                "pin",
                "--project",
                "os",
                "--name",
                RELEASE,
                "--until",
                "1y",
            ],
        )?;

        this.write("libs/zlib", "src.bst", "-O3", ZLIB)?;
        builder.point_at(&remotes(1))?;
        builder.build(project, "image.bst")?;
        ensure!(
            builder.build(project, "broken.bst").is_err(),
            "the build of broken.bst did not fail"
        );
        builder.bst(project, &["artifact", "push", "broken.bst"])?;

        let other = Machine::new(trial, &this.bst, "other", &Remotes::none())?;
        other.build(project, "stamp.bst")?;
        other.point_at(&remotes(2))?;
        other.push(project, "stamp.bst", Deps::None)?;
        Ok(this)
    }

    /// Builds `base.bst` as another project, in another instance.
    pub fn build_in(&self, fleet: &Fleet, instance: &str, name: &str) -> Result<()> {
        let machine = Machine::new(fleet.trial(), &self.bst, name, &Remotes::none())?;
        machine.paste(&format!(
            "artifacts:\n  servers:\n  - url: {}\n    instance-name: {instance}\n    push: true\n",
            fleet.node(0).client
        ))?;
        self.name_project(name)?;
        machine.build(&self.project, "base.bst")?;
        self.name_project("os")
    }

    fn name_project(&self, name: &str) -> Result<()> {
        let conf = format!("name: {name}\nmin-version: 2.0\nelement-path: elements\n");
        Ok(fs::write(self.project.dir.join("project.conf"), conf)?)
    }

    fn write(&self, element: &str, depends: &str, cflags: &str, commands: &str) -> Result<()> {
        let file = self.project.dir.join(format!("elements/{element}.bst"));
        fs::create_dir_all(file.with_file_name(""))?;
        let text = format!(
            "kind: manual\nbuild-depends: [base.bst, {depends}]\nvariables:\n  strip-binaries: ''\n  \
             cflags: '{cflags}'\nconfig:\n  install-commands:{commands}"
        );
        Ok(fs::write(file, text)?)
    }
}
