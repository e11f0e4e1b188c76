//! Tests of the rule, and of what a proxy receives. The cluster tests in `company` use a real proxy.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::thread::{self, JoinHandle};

use super::*;

fn proxies(variables: &[(&str, &str)]) -> Proxies {
    Proxies::from_variables(|wanted| {
        variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| (*value).to_owned())
    })
}

fn selected(variables: &[(&str, &str)], url: &str) -> Option<String> {
    proxies(variables).select(&url.parse().unwrap()).map(str::to_owned)
}

#[test]
fn each_scheme_has_its_own_variable() {
    let node = ("BERTH_NODE_HTTPS_PROXY", "node");
    let cases: [(&[_], _); 8] = [
        (&[("HTTPS_PROXY", "a")], Some("a")),
        (&[("HTTP_PROXY", "a")], None),
        (&[("HTTPS_PROXY", "a"), ("https_proxy", "b")], Some("b")),
        (&[("HTTPS_PROXY", "a"), ("https_proxy", "")], Some("a")),
        (&[("HTTPS_PROXY", "a"), ("all_proxy", "b")], Some("a")),
        (&[node], Some("node")),
        (&[node, ("ALL_PROXY", "a")], Some("a")),
        (&[node, ("HTTPS_PROXY", "")], None),
    ];
    for (variables, expected) in cases {
        assert_eq!(selected(variables, "https://example.org").as_deref(), expected, "{variables:?}");
    }
    assert_eq!(selected(&[("HTTPS_PROXY", "a")], "http://example.org"), None);
}

#[test]
fn no_proxy_matches_domains_networks_and_ports() {
    for (list, host, is_direct) in [
        ("*", "example.org", true),
        ("a.test, Example.org", "EXAMPLE.org.", true),
        ("example.org", "www.example.org", true),
        (".example.org", "example.org", true),
        ("*.example.org", "www.example.org", true),
        ("example.org", "badexample.org", false),
        ("example.org:443", "example.org", true),
        ("example.org:8443", "example.org", false),
        ("10.0.0.0/8", "10.1.2.3", true),
        ("10.0.0.0/8", "11.1.2.3", false),
        ("2.3", "10.1.2.3", false),
        ("fd12::1:443", "[fd12::1:443]", true),
        ("[fd12::1]:443", "[fd12::1]", true),
        (",.,", "example.org", false),
    ] {
        for name in ["NO_PROXY", "BERTH_NODE_NO_PROXY"] {
            let proxy = selected(&[("all_proxy", "p"), (name, list)], &format!("https://{host}/"));
            assert_eq!(proxy.is_none(), is_direct, "{name}={list} {host}");
        }
    }
}

#[test]
fn loopback_metadata_and_services_never_use_a_proxy() {
    let hosts = "localhost app.localhost 127.0.0.2 [::1] [::ffff:127.0.0.1] 169.254.169.254 [fd00:ec2::254] \
                 168.63.129.16 100.100.100.200 [fd20:ce::254] metadata.google.internal 198.19.0.7";
    for host in hosts.split(' ') {
        assert_eq!(selected(&[("all_proxy", "p")], &format!("http://{host}:8080/")), None, "{host}");
    }
}

#[test]
fn credentials_are_removed_even_from_malformed_urls() {
    for (url, expected) in [
        ("http://ann:hidden@p:1", "http://p:1"),
        ("https://ann@corp:hid/den@p:1/", "https://p:1/"),
        ("ann:hid://den@p:1", "p:1"),
        ("http://p:1", "http://p:1"),
    ] {
        let variables = proxies(&[("https_proxy", url)]).without_credentials().for_task();
        assert_eq!(variables, [("BERTH_NODE_HTTPS_PROXY".to_owned(), expected.to_owned())]);
    }
}

#[test]
fn check_finds_the_urls_that_no_request_could_use() {
    for name in ["http_proxy", "https_proxy"] {
        for url in ["", "p:3128", " http://ann:a%40b@p:3128/ ", "https://p"] {
            proxies(&[(name, url)]).check().unwrap();
        }
        for url in ["socks5://ann:hidden@p:1", "http://hidden:1/2@p:1", "http://a b"] {
            let error = proxies(&[(name, url)]).check().unwrap_err().to_string();
            assert!(error.contains("invalid proxy") && !error.contains("hidden"), "{error}");
        }
    }
}

/// Answers one request per response. Returns the address, and a thread that returns the heads of the requests.
fn serve(responses: Vec<String>) -> (SocketAddr, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let answer = move |response: String| {
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).unwrap(), 0);
        }
        write!(stream.get_mut(), "HTTP/1.1 {response}\r\ncontent-length: 0\r\n\r\n").unwrap();
        head
    };
    (address, thread::spawn(move || responses.into_iter().map(answer).collect()))
}

fn get(url: &str, proxy: &str, guard: Option<Box<dyn Guard>>) -> Result<(), ureq::Error> {
    let config = Agent::config_builder().tls_config(tls_config(&[]));
    agent(config, proxies(&[("all_proxy", proxy)]), guard).get(url).call().map(drop)
}

#[test]
fn each_target_of_a_redirect_is_routed_by_itself() {
    let (local, local_requests) = serve(vec!["302 Found\r\nlocation: http://a.invalid:81/last".to_owned()]);
    let redirect = |to: &str| format!("302 Found\r\nlocation: {to}");
    let responses =
        vec![redirect("/second"), redirect(&format!("http://{local}/local")), "200 OK".to_owned()];
    let (proxy, requests) = serve(responses);
    get("http://a.invalid/first?x", &format!("http://ann:a%40b@{proxy}"), None).unwrap();

    let targets = ["http://a.invalid/first?x", "http://a.invalid/second", "http://a.invalid:81/last"];
    for (head, target) in requests.join().unwrap().iter().zip(targets) {
        let expected = format!("GET {target} HTTP/1.1\r\nproxy-authorization: Basic YW5uOmFAYg==\r\n");
        assert!(head.starts_with(&expected), "{head}");
    }
    let head = &local_requests.join().unwrap()[0];
    assert!(head.starts_with("GET /local ") && !head.contains("proxy-authorization"), "{head}");
}

#[test]
fn errors_name_the_proxy_but_not_its_password() {
    for url in ["http://a.invalid/", "https://a.invalid/"] {
        for (user, expected) in [("", "grant `proxy_password`"), ("ann:hidden@", "rejected the user name")] {
            let (proxy, _) = serve(vec!["407 Proxy Authentication Required".to_owned()]);
            let error = get(url, &format!("{user}{proxy}"), None).unwrap_err();
            assert!(Error::of(&error).unwrap().is_permanent());
            assert!(error.to_string().contains(expected), "{error}");
        }

        for (proxy, expected) in [
            ("http://ann:hidden@127.0.0.1:1", "cannot connect through the proxy 127.0.0.1:1"),
            ("socks5://ann:hidden@127.0.0.1:1", "invalid proxy"),
            ("http://hidden:1/2@127.0.0.1:1", "invalid proxy"),
        ] {
            let error = get(url, proxy, None).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
    }
}

#[derive(Debug)]
struct DenyAll;

impl Guard for DenyAll {
    fn check(&self, _: &str, addresses: &[SocketAddr]) -> io::Result<()> {
        if addresses.is_empty() { Ok(()) } else { Err(io::Error::other("denied")) }
    }
}

#[test]
fn guard_applies_through_a_proxy_to_all_addresses_that_are_known() {
    for host in ["10.0.0.1", "[fd12::1]", "0xa.1", "10.0.0.1.", "127.1.", "localhost"] {
        let error = get(&format!("https://{host}/"), "127.0.0.1:1", Some(Box::new(DenyAll))).unwrap_err();
        assert_eq!(error.into_io().to_string(), "denied", "{host}");
    }

    let (proxy, _) = serve(vec!["200 OK".to_owned()]);
    get("http://a.invalid/", &proxy.to_string(), Some(Box::new(DenyAll))).unwrap();
}
