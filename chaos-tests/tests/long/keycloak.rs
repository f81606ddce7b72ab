//! The manual's example of signing in, with a real Keycloak from Maven Central.
//!
//! Protects: the example works if the manual's steps are followed, even for a user with 400 groups,
//! and an operator can revoke an account that they created by its unverified email address.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        installed::from_maven,
        ports,
        process::{Process, run},
        program,
        support::{ensure_contains, one_node, put_and_get, run_weir, set_rules, write_file},
        tools::require,
        wait::eventually,
    },
};

const TIMEOUT: Duration = Duration::from_secs(1_500);
const STEP_TIMEOUT: Duration = Duration::from_secs(400);

const VERSION: &str = "26.7.3";
const PASSWORD: &str = "not-a-secret";

#[test]
fn the_example_of_the_manual_works_with_keycloak() {
    Trial::run("keycloak", TIMEOUT, |trial| {
        let keycloak = Keycloak::start(trial)?;
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let url = &fleet.node(0).client;
        keycloak.create_realm(url)?;
        let manual = fs::read_to_string(program::workspace().join("docs/operations/access.md"))?;
        let mut blocks = manual
            .split("```")
            .filter_map(|part| part.strip_prefix("toml\n"));
        let example = blocks
            .find(|block| block.contains("[login]"))
            .context("no example")?;
        let rules = example
            .replace("https://id.example.com", &keycloak.url)
            .replace("https://cache.example.com", url)
            .replace(
                "/run/secrets/login.secret",
                &write_file(trial, "secret", PASSWORD)?,
            );
        set_rules(&fleet, &rules)?;
        let page = |outcome: Result<String, String>| outcome.err().unwrap_or_default();

        trial.step("a new realm has no scope for groups");
        ensure_contains(&page(sign_in(trial, url, "developer")?), "invalid_scope")?;
        ensure_contains(&manual, "`invalid_scope`")?;

        trial.step("the scope and its mapper");
        keycloak.add_scope()?;
        // Keycloak's first responses can take longer than a node waits for them.
        eventually("the rejection of a stranger", STEP_TIMEOUT, || {
            ensure_contains(
                &page(sign_in(trial, url, "stranger")?),
                "no access rule lets",
            )
        })?;
        for account in ["developer", "architect"] {
            let cookie = eventually("a sign-in", STEP_TIMEOUT, || {
                sign_in(trial, url, account)?.map_err(anyhow::Error::msg)
            })?;
            let token = fleet
                .sessions()?
                .open(&cookie)
                .context("the cookie has no token")?;
            ensure!(put_and_get(&fleet, &token)? == [403, 404]);
            run_weir(
                &fleet,
                0,
                &["client-token", "revoke", &format!("{account}@example.com")],
            )?;
            ensure!(put_and_get(&fleet, &token)? == [401, 401]);
        }
        Ok(())
    });
}

struct Keycloak<'a> {
    trial: &'a Trial,
    url: String,
    _process: Process,
}

impl<'a> Keycloak<'a> {
    fn start(trial: &'a Trial) -> Result<Self> {
        let [address] = ports::free()?;
        let dir = trial.dir();
        let mut start = Command::new(install(trial)?);
        start
            .args([
                "start",
                "--optimized",
                "--cache=local",
                "--http-enabled=true",
            ])
            .args([
                "--hostname-strict=false",
                "--bootstrap-admin-username=admin",
            ])
            .arg(format!("--bootstrap-admin-password={PASSWORD}"))
            .arg(format!("--http-host={}", address.ip()))
            .arg(format!("--http-port={}", address.port()))
            .arg(format!(
                "--db-url=jdbc:h2:file:{}/keycloak;NON_KEYWORDS=VALUE",
                dir.display()
            ));
        let keycloak = Self {
            trial,
            url: format!("http://{address}"),
            _process: Process::spawn(trial, "Keycloak", start, &dir.join("keycloak.log"))?,
        };
        eventually("Keycloak", STEP_TIMEOUT, || keycloak.admin_token())?;
        Ok(keycloak)
    }

    fn create_realm(&self, weir: &str) -> Result<()> {
        let mut groups = vec!["os".to_owned()];
        groups.extend((1..400).map(|number| format!("department-{number:03}-product-line-team")));
        let user = |name: &str, groups: &[String]| {
            json!({
                "username": name, "email": format!("{name}@example.com"), "firstName": "A", "lastName": "B",
                "enabled": true, "groups": groups, "credentials": [{"type": "password", "value": PASSWORD}],
            })
        };
        let realm = json!({
            "realm": "acme",
            "enabled": true,
            "groups": Vec::from_iter(groups.iter().map(|group| json!({"name": group}))),
            "users": [user("developer", &groups[..1]), user("architect", &groups), user("stranger", &groups[1..])],
            "clients": [{
                "id": "weir", "clientId": "weir", "secret": PASSWORD, "redirectUris": [format!("{weir}/ui/callback")],
            }],
        });
        self.call("POST", "realms", &realm).map(drop)
    }

    /// Follows the manual's steps. The mapper gets the defaults that Keycloak's console would show.
    fn add_scope(&self) -> Result<()> {
        let server: Value = serde_json::from_str(&self.call("GET", "serverinfo", &Value::Null)?)?;
        let kinds = server["protocolMapperTypes"]["openid-connect"].as_array();
        let mut kinds = kinds.into_iter().flatten();
        let kind = kinds
            .find(|kind| kind["name"] == "Group Membership")
            .context("no such mapper")?;
        let mut config = json!({"claim.name": "groups"});
        for property in kind["properties"].as_array().into_iter().flatten() {
            if let (Some(name), Some(value)) =
                (property["name"].as_str(), property.get("defaultValue"))
            {
                config[name] = value.clone();
            }
        }
        let scope = json!({
            "id": "groups", "name": "groups", "protocol": "openid-connect",
            "protocolMappers": [{
                "name": "groups", "protocol": "openid-connect", "protocolMapper": kind["id"], "config": config,
            }],
        });
        self.call("POST", "realms/acme/client-scopes", &scope)?;
        let path = "realms/acme/clients/weir/optional-client-scopes/groups";
        self.call("PUT", path, &Value::Null).map(drop)
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Result<String> {
        let url = format!("{}/admin/{path}", self.url);
        let token = self.admin_token()?;
        let mut words = vec![
            "--fail-with-body",
            "--request",
            method,
            "--oauth2-bearer",
            &token,
            &url,
        ];
        let text = body.to_string();
        if !body.is_null() {
            words.extend([
                "--header",
                "content-type: application/json",
                "--data",
                &text,
            ]);
        }
        curl(self.trial, &words)
    }

    fn admin_token(&self) -> Result<String> {
        let url = format!("{}/realms/master/protocol/openid-connect/token", self.url);
        let form =
            format!("grant_type=password&client_id=admin-cli&username=admin&password={PASSWORD}");
        let tokens: Value = serde_json::from_str(&curl(self.trial, &["--data", &form, &url])?)?;
        Ok(tokens["access_token"].as_str().context("no token")?.into())
    }
}

/// Returns the path of Keycloak's start script.
fn install(trial: &Trial) -> Result<PathBuf> {
    let artifact = format!("org.keycloak:keycloak-quarkus-dist:{VERSION}:tar.gz");
    let name = format!("keycloak-{VERSION}");
    let dir = from_maven(trial, &name, &artifact, |dir| {
        let script = "tar -xzf ./*.tar.gz --strip-components 1; rm ./*.tar.gz; bin/kc.sh build --db=dev-file";
        let mut build = Command::new("sh");
        build.args(["-ec", script]).current_dir(dir);
        run(
            trial,
            "kc.sh build",
            build,
            &trial.dir().join("build.log"),
            STEP_TIMEOUT,
        )
        .map(drop)
    })?;
    Ok(dir.join("bin/kc.sh"))
}

/// Signs in as a browser does. Returns the token, or the error page.
fn sign_in(trial: &Trial, weir: &str, account: &str) -> Result<Result<String, String>> {
    let jar = write_file(trial, "cookies", "")?;
    let open = |words: &[&str]| {
        curl(
            trial,
            &[
                &["--location", "--cookie", &jar, "--cookie-jar", &jar],
                words,
            ]
            .concat(),
        )
    };
    let mut page = open(&[&format!("{weir}/ui/signin")])?;
    if let Some(action) = page
        .split('"')
        .find(|part| part.contains("/login-actions/authenticate"))
    {
        let form = format!("username={account}&password={PASSWORD}");
        page = open(&["--data", &form, &action.replace("&amp;", "&")])?;
    }
    let cookies = fs::read_to_string(&jar)?;
    let token = cookies
        .lines()
        .find_map(|line| line.split_once("\tweir_token\t"));
    Ok(token.map(|(_, token)| token.into()).ok_or(page))
}

fn curl(trial: &Trial, words: &[&str]) -> Result<String> {
    let mut curl = Command::new(require("curl", "curl")?);
    curl.args(["--disable", "--silent", "--show-error", "--noproxy", "*"])
        .args(words);
    let log = write_file(trial, "curl.log", "")?;
    run(trial, "curl", curl, log.as_ref(), STEP_TIMEOUT)
}
