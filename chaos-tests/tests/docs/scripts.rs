//! Shell scripts on the `PATH` of every block: wrappers for the programs that pages call, and
//! helpers for `before:` notes.

/// Script names and contents.
pub(crate) const ALL: [(&str, &str); 11] = [
    ("weir", WEIR),
    ("cargo", CARGO),
    ("docker", DOCKER),
    ("sudo", SUDO),
    ("await", AWAIT),
    ("await-healthy", AWAIT_HEALTHY),
    ("stop", STOP),
    ("wipe", WIPE),
    ("open-cluster", OPEN_CLUSTER),
    ("follow-log", FOLLOW_LOG),
    ("check-container", CHECK_CONTAINER),
];

/// `weir`: runs `serve` and `dev` in the background, and returns once they serve requests. It ends
/// the commands that a reader would interrupt.
const WEIR: &str = r#"#!/bin/sh
program=$(dirname "$0")/program
case "$*" in
tail* | *--follow*) timeout --foreground 2 "$program" "$@" || [ $? = 124 ]; exit ;;
esac
case $1 in
serve) serves='weir status' ;;
dev) serves='test -f weir-dev/dev.json'; set -- "$@" --base-port "$DEV_PORT" ;;
*) exec "$program" "$@" ;;
esac
# Nodes that create a cluster together wait for each other, so only wait for the process.
has_started() { grep -q -x program /proc/$!/comm; }
case "$*" in *--peers*) serves=has_started ;; esac
setsid "$program" "$@" >>weir.log 2>&1 &
echo $! >weir.pid
until $serves >/dev/null 2>&1; do
    kill -0 $! || { tail weir.log >&2; exit 1; }
    sleep 0.1
done
"#;

/// `cargo`: runs the binary that is already built.
const CARGO: &str = r#"#!/bin/sh
case "$*" in
"run -- "*) shift 2; exec weir "$@" ;;
esac
echo "only weir can be run here, not: cargo $*" >&2
exit 1
"#;

/// `docker`: maps `docker compose` to Debian's `docker-compose`.
const DOCKER: &str = r#"#!/bin/sh
case $1 in
compose) shift; exec docker-compose "$@" ;;
*) exec /usr/bin/docker "$@" ;;
esac
"#;

/// `sudo`: the pages that use it are tested as root.
const SUDO: &str = "#!/bin/sh\nexec \"$@\"\n";

/// `await PATTERN`: waits for a matching line in the node list or the status.
const AWAIT: &str = r#"#!/bin/sh
until { weir node list; weir status; } | tee ~/await.log | grep -e "$1"; do sleep 0.2; done
"#;

/// `await-healthy`: waits until the cluster is healthy. `WEIR_COMMAND` replaces `weir`.
const AWAIT_HEALTHY: &str = r#"#!/bin/sh
until ${WEIR_COMMAND:-weir} status --check; do sleep 0.2; done
"#;

/// `stop SIGNAL MACHINE`: signals a machine's node, and waits for its last thread to exit.
const STOP: &str = r#"#!/bin/sh
pid=$(cat "../$2/weir.pid")
kill "-$1" "$pid"
while grep -q -s '^State:.[^ZX]' /proc/"$pid"/task/*/status; do sleep 0.1; done
"#;

/// `wipe MACHINE...`: stops these nodes and deletes their data directories.
const WIPE: &str = r#"#!/bin/sh -e
for machine; do
    stop TERM "$machine"
    rm -r "../$machine/data"
done
"#;

/// `open-cluster MACHINE...`: removes the access rules, and disables TLS on these machines.
/// The pages for clients are written for such a cluster.
const OPEN_CLUSTER: &str = r#"#!/bin/sh -e
echo '# no rules' | weir access set -
sed -i '/^\[tls\]/d; /^names = /d' ../cache-*/weir.toml
for machine; do
    stop TERM "$machine"
    cd "../$machine"
    admin=$(sed -n 's/^admin = "\(.*\)"/\1/p' weir.toml | head -n 1)
    WEIR_NODE=http://$admin weir serve --config weir.toml
done
"#;

/// `follow-log`: runs the client setup commands in the container log on standard input.
const FOLLOW_LOG: &str = r#"#!/bin/sh
sed -n '/^mkdir/,/^chmod/p' | sh -e
"#;

/// `check-container`: checks what the Docker page says in prose about the container `cache`.
const CHECK_CONTAINER: &str = r#"#!/bin/sh -ex
docker logs cache 2>/dev/null | sed 's/ create ci / create first /' | follow-log
test "$(docker logs cache 2>&1 | grep -c -F -f ~/.config/weir/token)" = 0
docker exec cache weir client-config bazel | grep -F -e --remote_cache=grpcs://localhost:8980
curl --fail --silent --show-error --user ":$(cat ~/.config/weir/token)" http://localhost:8982/ | grep '<title>'
docker cp cache:/usr/share/doc/weir/licenses .
grep '^======== Weir' licenses
grep '^======== openraft' licenses
docker cp cache:/etc/ssl/certs/ca-certificates.crt - | grep -a -q 'BEGIN CERTIFICATE'
# The working directory is writable.
docker exec cache weir backup weir-backup.json
docker exec cache weir support
docker cp cache:/home/weir/weir-support.tar.gz .
"#;
