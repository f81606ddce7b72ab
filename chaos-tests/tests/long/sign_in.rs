//! Signing in with Chromium at a certified OpenID provider, npm's `oidc-provider`.
//!
//! Protects: the flow works in a browser and in a terminal, and a response with the wrong state,
//! nonce, audience or return address yields no token. Screenshots are saved in `target/sign_in`.

use std::{net::TcpStream, process::Command, time::Duration};

use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        installed::from_npm,
        ports,
        process::Process,
        program,
        support::{set_rules, write_file},
        wait::eventually,
    },
};

use crate::chromium::Chromium;

const TIMEOUT: Duration = Duration::from_secs(900);

/// The provider's script. It accepts any account, and puts it in a group of the same name. The
/// account `other-audience` gets an ID token that the provider has signed for another client.
const PROVIDER: &str = r#"
const [issuer, callback] = process.argv.slice(1);
const { default: Provider } = await import("oidc-provider");
const client = (client_id) => ({ client_id, client_secret: "a+b/c", redirect_uris: [callback] });
const provider = new Provider(issuer, {
  clients: [client("weir"), client("other")],
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, groups: [sub], email: `${sub}@example.com`, email_verified: true }),
  }),
});
provider.use(async (ctx, next) => {
  await next();
  // The sample pages would load a font from the internet.
  if (typeof ctx.body === "string") ctx.body = ctx.body.replace(/@import url\(.*?\);/g, "");
  const code = ctx.body?.id_token && ctx.oidc.entities.AuthorizationCode;
  if (code?.accountId === "other-audience") {
    const token = new provider.IdToken({}, { ctx, client: await provider.Client.find("other") });
    token.set("sub", code.accountId);
    token.set("nonce", code.nonce);
    ctx.body.id_token = await token.issue({ use: "idtoken" });
  }
});
provider.listen(new URL(issuer).port, "127.0.0.1");
"#;

#[test]
fn a_person_signs_in_with_a_browser_and_from_a_terminal() {
    Trial::run("sign-in", TIMEOUT, |trial| {
        let chromium = Chromium::install(trial)?;
        let programs = from_npm(trial, "oidc-provider-9.17.0", &["oidc-provider@9.17.0"])?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let [address] = ports::free()?;
        // With a different host name, the redirect from the provider is a cross-site request.
        let issuer = format!("http://{address}");
        let url = fleet.node(0).client.replace("127.0.0.1", "localhost");
        let mut node = Command::new("node");
        node.args([
            "--input-type=module",
            "--eval",
            PROVIDER,
            &issuer,
            &format!("{url}/ui/callback"),
        ])
        .current_dir(programs.with_file_name(""));
        let _provider = Process::spawn(trial, "provider", node, &trial.dir().join("provider.log"))?;
        eventually("the provider", TIMEOUT / 10, || {
            Ok(TcpStream::connect(address)?)
        })?;

        let secret = write_file(trial, "client.secret", "\u{feff}a+b/c\r\n")?;
        let rules = format!(
            "[login]\nname = 'staff'\nissuer = '{issuer}'\nclient_id = 'weir'\n\
             client_secret_file = '{secret}'\nurl = '{url}/'\n\
             [[rule]]\nwho = 'person:staff:*'\nmay = 'pull'\n\
             claims.groups = ['developer', 'other-audience']\n"
        );
        set_rules(&fleet, &rules)?;
        let weir = program::weir(trial)?;
        let home = trial.dir().to_string_lossy();
        chromium.run(
            "sign_in",
            &[
                &issuer,
                &url,
                &fleet.node(1).client,
                &weir.to_string_lossy(),
                &home,
            ],
        )
    });
}
