//! The console and the command line below a path of a reverse proxy.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use xsan_api::client::{Client, ClientError};
use xsan_env::OsRuntime;
use xsan_tests::{Cluster, eventually};

/// Answers one request over TLS with an error page. Returns its address, its certificate, and the head of that request.
fn failing_proxy(status: &'static str) -> (String, String, std::thread::JoinHandle<String>) {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    let key = PrivateKeyDer::from_pem_slice(issued.signing_key.serialize_pem().as_bytes()).expect("a key");
    let chain: Vec<CertificateDer<'static>> = vec![issued.cert.der().clone()];
    #[expect(deprecated, reason = "ring needs no second library of ciphers")]
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().expect("TLS").with_no_client_auth();
    let config = Arc::new(config.with_single_cert(chain, key).expect("a pair"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let server = std::thread::spawn(move || {
        let (socket, _) = listener.accept().expect("a client");
        let mut stream = rustls::StreamOwned::new(rustls::ServerConnection::new(config).expect("TLS"), socket);
        let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
        let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        let page = format!("HTTP/1.1 {status}\r\ncontent-type: text/html\r\ncontent-length: 3\r\n\r\n<p>");
        stream.write_all(page.as_bytes()).and_then(|()| stream.flush()).expect("answered");
        head
    });
    (address, issued.cert.pem(), server)
}

#[tokio::test]
async fn a_request_has_the_host_and_the_path_of_its_url_and_errors_of_the_proxy_are_explained() {
    for (status, kind) in [("502 Bad Gateway", "unavailable"), ("404 Not Found", "invalid")] {
        let (address, certificate, server) = failing_proxy(status);
        let client = Client::https(OsRuntime::current(), &format!("https://{address}/xsan/"), &certificate);
        let error = client.expect("a client").status().await.expect_err("refused");
        assert!(
            matches!(&error, ClientError::Refused(error) if error.kind == kind && error.message.contains(status)),
            "{error}"
        );
        let head = server.join().expect("a request");
        let hosts: Vec<&str> = head.lines().filter_map(|line| line.strip_prefix("host: ")).collect();
        assert!(head.starts_with("GET /xsan/v1/status ") && hosts == [address.as_str()], "{head}");
    }
}

#[test]
fn every_link_redirect_and_cookie_of_the_console_stays_below_the_path() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "16MiB");
    let link = || cluster.log().lines().find_map(|line| Some(line.trim().strip_prefix("console ")?.trim().to_owned()));
    eventually("the link is printed", || link().map(drop).ok_or_else(|| cluster.log()));
    let link = link().expect("printed");
    let (address, login) = link.trim_start_matches("http://").split_once('/').expect("a URL");
    let get = |path: &str, cookie: &str| {
        let mut stream = TcpStream::connect(address).expect("the console");
        let request = format!("GET /{path} HTTP/1.0\r\nx-forwarded-prefix: /xsan\r\ncookie: {cookie}\r\n\r\n");
        let mut response = String::new();
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response)).expect("a response");
        response
    };
    assert!(get("", "").contains("location: /xsan/login\r\n"));
    let entered = get(login, "");
    assert!(entered.contains("location: /xsan/login/done\r\n") && entered.contains("Path=/xsan/\r\n"), "{entered}");
    let cookie =
        entered.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next()).expect("a cookie");
    assert!(get("login/done", cookie).contains("refresh: 0; url=/xsan/\r\n"));
    for path in ["login", "", "hosts", "volumes", "volumes/vm1", "pools", "events", "actions/create-volume"] {
        let page = get(path, cookie);
        let targets = ["href=\"/", "action=\"/", "src=\"/"].into_iter().flat_map(|start| page.split(start).skip(1));
        let targets: Vec<&str> = targets.filter_map(|rest| rest.split('"').next()).collect();
        assert!(page.starts_with("HTTP/1.0 200") && !targets.is_empty(), "{path}: {page}");
        assert!(targets.iter().all(|target| target.starts_with("xsan/")), "{path}: {targets:?}");
    }
}
