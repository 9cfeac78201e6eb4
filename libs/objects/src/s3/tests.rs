//! The client against small servers on loopback.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "servers and files of the tests")]

use crate::{Objects, Place};
use std::io;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use xsan_types::ErrorKind;

/// Returns the status and body for the head of a request, which is in lower case.
type Respond = fn(&str) -> (u16, &'static str);

#[derive(Clone)]
struct Server {
    address: String,
    heads: Arc<Mutex<Vec<String>>>,
    respond: Respond,
}

impl Server {
    /// With `tls`, it is a proxy that answers tunnelled requests itself.
    async fn start(respond: Respond, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self { address: listener.local_addr().unwrap().to_string(), heads: Arc::default(), respond };
        let shared = server.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                if shared.serve(&mut stream).await.is_ok()
                    && let Some(tls) = &tls
                    && let Ok(mut stream) = tls.accept(stream).await
                {
                    shared.serve(&mut stream).await.unwrap();
                }
            }
        });
        server
    }

    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await? > 2 {}
        let head = head.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await?;
        let (status, body) = (self.respond)(&head);
        self.heads.lock().unwrap().push(head);
        let fields = format!("etag: \"1\"\r\nconnection: close\r\ncontent-length: {}", body.len());
        stream.write_all(format!("HTTP/1.1 {status} \r\n{fields}\r\n\r\n{body}").as_bytes()).await?;
        stream.flush().await
    }

    fn heads(&self) -> Vec<String> {
        std::mem::take(&mut self.heads.lock().unwrap())
    }

    async fn open(&self, scheme: &str, more: &[(&str, &str)]) -> Arc<dyn Objects> {
        let endpoint = format!("{scheme}://{}", self.address);
        let variables = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "s"), ("AWS_ENDPOINT_URL", &endpoint)];
        let variables = variables.iter().chain(more).map(|&(name, value)| (name.into(), value.into())).collect();
        let place: Place = "s3://bucket/p".parse().unwrap();
        place.open_with(&xsan_env::OsRuntime::current(), variables).await.unwrap()
    }
}

#[tokio::test]
async fn https_goes_through_the_proxy_and_trusts_only_the_ca_bundle() {
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    #[expect(deprecated, reason = "ring needs no second library of ciphers")]
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], own.signing_key.serialize_der().try_into().unwrap());
    let proxy = Server::start(|_| (200, ""), Some(Arc::new(config.unwrap()).into())).await;
    let endpoint = Server::start(|_| (403, ""), None).await;
    let bundle = std::env::temp_dir().join(format!("xsan-bundle-{}", std::process::id()));
    let put = async |pem: String| {
        std::fs::write(&bundle, format!("\u{feff}{}", pem.replace('\n', "\r\n"))).unwrap();
        let url = format!("http://u:hidden@{}", proxy.address);
        let variables =
            [("HTTPS_PROXY", &*url), ("AWS_CA_BUNDLE", bundle.to_str().unwrap()), ("AWS_SESSION_TOKEN", "t")];
        endpoint.open("https", &variables).await.put("one".into(), vec![1]).await
    };
    put(own.cert.pem()).await.unwrap();
    let heads = proxy.heads();
    assert!(heads[0].starts_with(&format!("connect {}", endpoint.address)) && heads[0].contains("proxy-authorization"));
    assert!(heads[1].starts_with("put /bucket/p/one") && heads[1].contains("x-amz-security-token: t"), "{heads:?}");

    let error = put(other.cert.pem()).await.unwrap_err();
    let text = error.to_string();
    assert!(error.kind == ErrorKind::Invalid && text.contains("certificate"), "{text}");
    assert!(text.contains(&format!("through proxy {}", proxy.address)) && !text.contains("hidden"), "{text}");
    std::fs::remove_file(&bundle).unwrap();
}

#[tokio::test]
async fn a_bucket_with_object_lock_accepts_writes_and_is_known_to_keep_deleted_objects() {
    let respond: Respond = |head| match &head[..3] {
        "put" if head.contains("x-amz-checksum-sha256") => (200, ""),
        "put" => (400, "<Error><Code>InvalidRequest</Code></Error>"),
        "get" => (404, ""),
        _ => (200, "<DeleteResult><Deleted><Key>p/one</Key><DeleteMarker>true</DeleteMarker></Deleted></DeleteResult>"),
    };
    let objects = Server::start(respond, None).await.open("http", &[]).await;
    objects.put("one".into(), vec![1]).await.unwrap();
    assert!(objects.create("two".into(), vec![2]).await.unwrap() && !objects.keeps_deleted());
    objects.delete(vec!["one".into()]).await.unwrap();
    assert!(objects.keeps_deleted());
}

#[tokio::test]
async fn a_server_that_rejects_checksums_gets_none_and_a_refused_delete_is_not_retried() {
    let respond: Respond = |head| match &head[..3] {
        "put" if head.contains("x-amz-checksum-sha256") => (400, "<Error><Code>InvalidArgument</Code></Error>"),
        "put" => (200, ""),
        "get" => (403, "<Error><Code>InvalidObjectState</Code></Error>"),
        _ => (
            200,
            "<DeleteResult><Error><Key>x</Key><Code>AccessDenied</Code><Message>locked</Message></Error></DeleteResult>",
        ),
    };
    let server = Server::start(respond, None).await;
    let objects = server.open("http", &[]).await;
    for requests in [2, 1] {
        objects.put("one".into(), vec![1]).await.unwrap();
        assert_eq!(server.heads().len(), requests);
    }
    let error = objects.delete(vec!["one".into()]).await.unwrap_err();
    assert!(error.kind == ErrorKind::Invalid && error.to_string().ends_with("AccessDenied: locked"), "{error}");
    assert!(objects.get("one".into(), None, 1).await.unwrap_err().is_archived());
}

#[tokio::test]
async fn an_upload_does_not_run_on_the_callers_task() {
    let server = Server::start(|_| (200, ""), None).await;
    let objects = server.open("http", &[]).await;
    let mut put = objects.put("one".into(), vec![1]);
    let _ = futures::poll!(&mut put);
    let received = async {
        while server.heads().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), received).await.expect("it is sent without another poll");
}

#[tokio::test]
async fn a_listing_that_is_cut_foreign_or_endless_is_an_error() {
    macro_rules! page {
        ($end:literal) => {
            concat!(
                "<ListBucketResult><Contents><Key>p/a/one</Key><Size>1</Size>",
                "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                $end,
                "</ListBucketResult>"
            )
        };
    }
    let list =
        async |respond: Respond| Server::start(respond, None).await.open("http", &[]).await.list("a/".into()).await;
    assert_eq!(list(|_| (200, page!("<IsTruncated>false</IsTruncated>"))).await.unwrap().len(), 1);
    let servers: [Respond; 4] = [
        |_| (200, page!("<IsTruncated>true</IsTruncated><NextMarker>p/a/one</NextMarker>")),
        |_| (200, "<html><body>Welcome</body></html>"),
        |_| (200, "<ListBucketResult><NextContinuationToken>a</NextContinuationToken></ListBucketResult>"),
        |head| match head.contains("continuation-token=a") {
            true => (200, page!("<NextContinuationToken>b</NextContinuationToken>")),
            false => (200, page!("<NextContinuationToken>a</NextContinuationToken>")),
        },
    ];
    for respond in servers {
        let error = list(respond).await.unwrap_err();
        assert!(error.is_bad_listing(), "{error}");
    }
}

#[tokio::test]
async fn a_server_without_bulk_deletion_gets_single_deletes() {
    let respond: Respond = |head| match &head[..4] {
        "post" => (400, "<Error><Code>NotImplemented</Code></Error>"),
        _ => (204, ""),
    };
    let server = Server::start(respond, None).await;
    let objects = server.open("http", &[]).await;
    for requests in [3, 2] {
        objects.delete(vec!["one".into(), "two".into()]).await.unwrap();
        assert_eq!(server.heads().len(), requests);
    }
}

#[tokio::test]
async fn the_error_page_of_a_proxy_does_not_mean_that_an_object_is_absent() {
    let objects = Server::start(|_| (404, "404 page not found"), None).await.open("http", &[]).await;
    assert_eq!(objects.get("one".into(), None, 1).await.unwrap_err().kind, ErrorKind::Unavailable);
}
