use std::ffi::OsString;

use weir_metadata::ring::WEIGHT_LIMIT;
use weir_store::Capacity;

use super::*;

fn faults(text: &str, overrides: &[&str]) -> Vec<(String, String)> {
    let overrides: Vec<_> = overrides.iter().map(|text| (*text).to_owned()).collect();
    match Config::parse("weir.toml", text, &overrides) {
        Ok(_) => Vec::new(),
        Err(error) => error
            .faults
            .into_iter()
            .map(|fault| (format!("{} {}", fault.place, fault.key), fault.message))
            .collect(),
    }
}

#[test]
fn an_empty_file_is_a_configuration() {
    assert_eq!(faults("", &[]), []);
}

#[test]
fn an_unknown_key_of_the_store_is_rejected_in_the_file_and_as_an_override() {
    let in_file = faults("[store]\ncapacity_bytes = 1073741824", &[]);
    let as_override = faults("", &["store.capacity_bytes=1073741824"]);
    for found in [in_file, as_override] {
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].0.ends_with(" store.capacity_bytes"), "{found:?}");
    }
}

#[test]
fn a_value_in_the_wrong_form_is_rejected_with_the_expected_form() {
    for (key, value, expected) in [
        ("advertise.client", "'https://cache:1/'", "host:port"),
        ("node.seeds", "['http://a:1']", "host:port"),
        ("tls.names", "['cache:8980']", "one name"),
        ("tls.names", "['https://cache/']", "one name"),
        ("tls.names", "['[::1]:8980']", "one name"),
        ("tls.names", "['a, b']", "one name"),
        ("log.filter", "'warning'", "warn, info"),
        ("log.filter", "'info,h2=warning'", "h2=warning"),
    ] {
        let found = faults(&format!("{key} = {value}"), &[]);
        let [(place, message)] = &found[..] else {
            panic!("{key} = {value}: {found:?}");
        };
        assert!(
            place.ends_with(key) && message.contains(expected),
            "{found:?}"
        );
    }
}

#[test]
fn what_is_written_out_reads_back() {
    let config = Config::default();
    let text = config.to_toml();
    assert_eq!(Config::parse("x", &text, &[]).unwrap().to_toml(), text);
}

/// `docs/configuration.md` is generated from the sample; its test checks that no key is missing.
#[test]
fn the_values_in_the_sample_are_the_defaults() {
    let sample = include_str!("../../../../deploy/config/weir.toml");
    let read = Config::parse("sample", sample, &[]).unwrap();
    assert_eq!(read.to_toml(), Config::default().to_toml());
}

#[test]
fn every_fault_is_reported_with_its_line_and_key() {
    let text = "[node]\nname = 7\nzonk = 'a'\nweight = 0\n\n[listen]\nclient = 'here'\n[zork]\n";
    let found = faults(text, &["listen.peer=nowhere", "node"]);
    let places: Vec<_> = found.iter().map(|(place, _)| place.as_str()).collect();
    assert_eq!(
        places,
        [
            "weir.toml:2 node.name",
            "weir.toml:3 node.zonk",
            "weir.toml:7 listen.client",
            "weir.toml:8 zork",
            "--set listen.peer=nowhere listen.peer",
            "--set node node",
            "weir.toml node.weight",
        ],
        "{found:?}"
    );
    assert!(found[1].1.contains("expected one of"), "{found:?}");
    assert!(found[6].1.contains("from 1 to 64"), "{found:?}");
}

#[test]
fn no_weight_is_larger_than_the_ring_counts() {
    let faults_of = |weight: u32| faults("", &[&format!("node.weight={weight}")]).len();
    assert_eq!(faults_of(WEIGHT_LIMIT), 0);
    assert_eq!(faults_of(WEIGHT_LIMIT + 1), 1);
}

#[test]
fn no_port_is_for_two_things() {
    let taken = faults(
        "",
        &["listen.client_extra=['0.0.0.0:8990', '0.0.0.0:8981']"],
    );
    let [(place, message)] = &taken[..] else {
        panic!("{taken:?}");
    };
    assert!(place.ends_with("listen.client_extra"), "{place}");
    assert!(
        message.contains("0.0.0.0:8981") && message.contains("listen.peer"),
        "{message}"
    );
}

#[test]
fn traces_go_to_a_url_with_a_port() {
    let faults_of = |url: &str| faults("", &[&format!("trace.collector={url}")]).len();
    assert_eq!(faults_of("http://collector:4317"), 0);
    for wrong in [
        "collector:4317",
        "http://collector",
        "https://collector:4317",
        "\\n",
    ] {
        assert_eq!(faults_of(wrong), 1, "{wrong}");
    }
    let too_much = faults("[trace]\nsample_ratio = 1.5\n", &[]);
    assert!(too_much[0].1.contains("from 0 to 1"), "{too_much:?}");
}

#[test]
fn overrides_win_over_the_file() {
    let text = "[node]\nname = 'one'\n";
    let set = ["node.name=two".to_owned(), "node.weight=3".to_owned()];
    let config = Config::parse("x", text, &set).unwrap();
    assert_eq!((config.node.name.as_str(), config.node.weight), ("two", 3));
}

#[test]
fn a_value_is_read_as_its_key_wants_it() {
    let set = [
        "node.zone=1",
        "node.weight=2",
        "store.capacity=80%",
        "tls.names=cache.example, 10.0.0.7",
    ];
    let config = Config::parse("x", "", &set.map(str::to_owned)).unwrap();
    assert_eq!((&*config.node.zone, config.node.weight), ("1", 2));
    assert_eq!(config.store.capacity, Capacity::Percent(80));
    assert_eq!(config.tls.names, ["cache.example", "10.0.0.7"]);
}

#[test]
fn variables_count_more_than_the_file_and_those_of_others_do_not() {
    let variables = [
        ("WEIR_NODE__ZONE", "east"),
        ("WEIR_TLS__ALLOW_INSECURE_PUSH", "true"),
        ("WEIR_STORE__CAPACITY", ""),
        ("WEIR_NODE__COLOUR", "red"),
        // Kubernetes sets these for services named weir and weir-store.
        ("WEIR_PORT", "tcp://10.0.0.1:8980"),
        ("WEIR_PORT_8980_TCP_ADDR", "10.0.0.1"),
        ("WEIR_STORE_SERVICE_HOST", "10.0.0.2"),
        ("WEIR_CONFIG", "/etc/weir/weir.toml"),
        ("HOME", "/"),
    ];
    let read = |variables: &[(&str, &str)]| {
        let variables = variables.iter().map(|&(name, value)| {
            let (name, value): (OsString, OsString) = (name.into(), value.into());
            Override::variable((name, value))
        });
        Config::read("x", "[node]\nzone = 'west'\n", variables.flatten())
    };
    let [fault] = &read(&variables).unwrap_err().faults[..] else {
        panic!("one of them is wrong");
    };
    assert_eq!(
        (&*fault.place, &*fault.key),
        ("WEIR_NODE__COLOUR", "node.colour")
    );
    let config = read(&variables[..3]).unwrap();
    assert_eq!(config.node.zone, "east");
    assert!(config.tls.allow_insecure_push);
    assert_eq!(config.store.capacity, Capacity::default());
}

#[test]
fn a_text_that_is_no_toml_is_one_fault_not_a_loop() {
    assert!(!faults("= = =\n[[[\n\"", &[]).is_empty());
}

#[test]
fn an_override_of_trusted_proxies_is_checked_like_the_file() {
    let read = |list| Config::parse("test", "", &[format!("listen.trusted_proxies={list}")]);
    let config = read("10.0.0.5 forwarded, 127.0.0.2 proxy-protocol").unwrap();
    assert_eq!(config.listen.trusted_proxies.len(), 2);
    assert_eq!(config.warnings, []);
    for list in ["0.0.0.0/0 forwarded", "127.0.0.0/8 forwarded"] {
        assert_eq!(read(list).unwrap().warnings.len(), 1, "{list}");
    }
    for (list, cause) in [
        ("10.0.0.5", "mechanism is missing"),
        ("::1 forwarded,::1/128 proxy-protocol", "two mechanisms"),
    ] {
        let error = read(list).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn the_memory_limit_sets_the_budget_for_requests_unless_that_is_given() {
    let parse = |text: &str, overrides: &[String]| Config::parse("x", text, overrides).unwrap();
    let limit = "node.memory_limit = '256 MiB'\n";
    let derived = parse(limit, &[]);
    assert_eq!(
        (derived.api.memory_bytes, derived.warnings.len()),
        (12 << 20, 0)
    );
    for given in [
        parse(&format!("{limit}api.memory_bytes = '512MiB'"), &[]),
        parse(limit, &["api.memory_bytes=512MiB".into()]),
    ] {
        assert_eq!(given.api.memory_bytes, 512 << 20);
        assert_eq!(given.warnings[0].key, "api.memory_bytes");
    }
    let too_low = faults("node.memory_limit = 512", &[]);
    assert_eq!(too_low[0].0, "weir.toml node.memory_limit");
}

#[test]
fn acme_needs_only_a_domain_and_the_terms_and_rejects_what_no_ca_would_issue() {
    let parse = |keys: &str| Config::parse("weir.toml", &format!("[acme]\n{keys}"), &[]);
    assert!(!parse("").unwrap().acme.is_enabled());
    let typed = "accept_terms = true\ndomains = ['Cache.Example.com.', 'cache.example.com']";
    let config = parse(typed).unwrap();
    assert_eq!(config.acme.domains, ["cache.example.com"]);
    assert_eq!(config.addresses().client, "cache.example.com:443");
    assert!(config.tls.is_issued());
    let with_file = parse(&format!("{typed}\n[tls]\ncertificate = 'a.pem'")).unwrap();
    assert!(config.has_client_tls() && with_file.has_client_tls());
    assert!(!parse("").unwrap().has_client_tls());

    for (keys, cause) in [
        (
            "domains = ['a.example']",
            "acme.accept_terms: expected true",
        ),
        ("domains = ['https://a.example/']", "expected a DNS name"),
        ("domains = ['*.example']", "a wildcard"),
        ("domains = ['192.0.2.1']", "belong in tls.names"),
        ("domains = ['bücher.example']", "xn--"),
        ("directory = 'http://ca.example'", "https://"),
        ("contact = 'Ops <ops@example.com>'", "one email address"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(cause), "{keys}: {error}");
    }
}
