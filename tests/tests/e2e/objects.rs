//! What `xsan_objects::Objects` promises, by a directory and by a real S3 server.

use futures::{StreamExt, stream};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_env::os::OsRuntime;
use xsan_objects::{Objects, Place};
use xsan_tests::{Fault, S3Server, within};
use xsan_types::ErrorKind;

/// A list of S3 has at most 1,000 names, and so has a request to delete some.
const MANY: usize = 1100;

async fn keep_promises(objects: &dyn Objects) {
    let get = |name: &str, range| objects.get(name.into(), range, 1 << 20);
    assert_eq!(get("a/one", None).await.unwrap(), None);
    objects.put("a/one".into(), b"first".to_vec()).await.unwrap();
    objects.put("a/one".into(), b"second".to_vec()).await.unwrap();
    assert_eq!(get("a/one", None).await.unwrap().as_deref(), Some(&b"second"[..]));
    assert_eq!(get("a/one", Some(1..3)).await.unwrap().as_deref(), Some(&b"ec"[..]));
    assert_eq!(get("a/one", Some(4..99)).await.unwrap().as_deref(), Some(&b"nd"[..]), "what there is");
    assert_eq!(get("a/one", Some(6..9)).await.unwrap().as_deref(), Some(&b""[..]), "behind its end");
    assert_eq!(objects.get("a/one".into(), None, 5).await.unwrap_err().kind, ErrorKind::Corrupt, "too long");

    assert!(!objects.create("a/one".into(), b"third".to_vec()).await.unwrap());
    assert!(objects.create("a/b/two".into(), Vec::new()).await.unwrap());
    let listed = objects.list("a/".into()).await.unwrap();
    let shapes: BTreeSet<_> = listed.iter().map(|object| (object.name.as_str(), object.bytes)).collect();
    assert_eq!(shapes, [("a/b/two", 0), ("a/one", 6)].into(), "and all below");
    assert!(listed.iter().all(|object| object.written_at > 0));

    let names: Vec<String> = (0..MANY).map(|number| format!("many/{number}")).collect();
    let writes = stream::iter(names.clone()).map(|name| objects.put(name, vec![1]));
    writes.buffer_unordered(16).for_each(async |written| written.unwrap()).await;
    assert_eq!(objects.list("many/".into()).await.unwrap().len(), MANY);
    let some = objects.list_starting_with("many/".into(), "many/10".into()).await.unwrap();
    assert_eq!(
        some.iter().filter(|object| object.name.starts_with("many/10") && object.name != "many/10").count(),
        110
    );
    objects.delete([names, vec!["never/there".into()]].concat()).await.unwrap();
    assert_eq!(objects.list("many/".into()).await.unwrap(), []);
    assert_eq!(objects.list("a/".into()).await.unwrap().len(), 2);
    assert!(!objects.keeps_deleted());
}

pub async fn objects(place: &str, variables: &[(&str, String)]) -> Arc<dyn Objects> {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    let place: Place = place.parse().expect("a place");
    place.open_with(&OsRuntime::current(), variables).await.expect("objects")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_keeps_the_promises_of_objects() {
    let dir = std::env::temp_dir().join(format!("xsan-objects-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a folder");
    keep_promises(&*objects(&dir.display().to_string(), &[]).await).await;
    std::fs::remove_dir_all(&dir).expect("it goes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_s3_server_keeps_the_promises_of_objects() {
    let Some(server) = S3Server::start() else { return };
    let proxy = server.proxy();
    keep_promises(&*objects(&server.place("some prefix/ä#1%"), &server.variables(&proxy)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_fails_for_a_moment_is_asked_again() {
    let Some(server) = S3Server::start() else { return };
    let proxy = server.proxy();
    let objects = objects(&server.place("p"), &server.variables(&proxy)).await;
    for fault in [Fault::Throttled, Fault::Cut] {
        let wait = async {
            proxy.fail(fault, 0..1);
            objects.put("one".into(), vec![7]).await.unwrap();
            proxy.fail(fault, 0..1);
            assert_eq!(objects.get("one".into(), None, 1).await.unwrap(), Some(vec![7]));
            proxy.fail(fault, 0..1);
            assert_eq!(objects.list(String::new()).await.unwrap().len(), 1);
            // It looks first, and then it writes.
            proxy.fail(fault, 1..2);
            let created = objects.create("two".into(), vec![8]).await.unwrap();
            assert!(created || fault == Fault::Cut, "it may say no if the answer to a write that was done is lost");
            assert_eq!(objects.get("two".into(), None, 1).await.unwrap(), Some(vec![8]));
            proxy.fail(fault, 0..1);
            objects.delete(vec!["one".into(), "two".into()]).await.unwrap();
        };
        within("five requests, a second of pause for each", wait).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_bucket_and_a_missing_one_are_told_apart() {
    let Some(server) = S3Server::start_garage() else { return };
    let (proxy, name) = (server.proxy(), || "one".to_owned());
    let variables = server.variables(&proxy);
    server.set_quota(1 << 20);
    let full = objects(&server.place("p"), &variables).await.put(name(), vec![7; 2 << 20]).await.unwrap_err();
    assert_eq!(full.kind, ErrorKind::NoSpace, "{full}");
    let missing = objects("s3://nowhere/p", &variables).await.get(name(), None, 1).await.unwrap_err();
    assert!(missing.kind == ErrorKind::Invalid && missing.to_string().contains("NoSuchBucket"), "{missing}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_profile_reaches_a_virtual_host_through_a_proxy() {
    let Some(server) = S3Server::start() else { return };
    let (endpoint, proxy) = (server.proxy(), server.proxy());
    endpoint.fail(Fault::Forbidden, 0..u64::MAX);
    let [_, (_, region), (_, id), (_, secret), ..] = server.variables(&proxy);
    let url = endpoint.url().replace("127.0.0.1", "localhost");
    let config = std::env::temp_dir().join(format!("xsan-aws-config-{}", std::process::id()));
    let keys = format!(r#"{{"Version": 1, "AccessKeyId": "{id}", "SecretAccessKey": "{secret}"}}"#);
    let profile = format!(
        "[profile p]\nregion = {region}\nendpoint_url = {url}\ncredential_process = echo '{keys}'\ns3 =\n  addressing_style = virtual"
    );
    std::fs::write(&config, profile).expect("a file");
    let variables =
        [("AWS_CONFIG_FILE", config.display().to_string()), ("AWS_PROFILE", "p".into()), ("HTTP_PROXY", proxy.url())];
    let objects = objects(&server.place("p"), &variables).await;
    objects.put("one".into(), vec![7]).await.unwrap();
    let by_path = self::objects(&server.place("p"), &server.variables(&proxy)).await;
    assert_eq!(by_path.get("one".into(), None, 1).await.unwrap(), Some(vec![7]));
    objects.delete(vec!["one".into()]).await.unwrap();
    assert_eq!(objects.list(String::new()).await.unwrap(), []);
    std::fs::remove_file(config).expect("it exists");
}

mod soak {
    use super::*;
    use xsan_tests::name_servers::with_slow_names;

    #[test]
    fn a_bucket_is_reached_while_only_the_third_name_server_responds() {
        with_slow_names(|| {
            let Some(server) = S3Server::start() else { return };
            let proxy = server.proxy();
            let variables = server.variables(&proxy).map(|(name, value)| (name, value.replace("127.0.0.1", "s3.test")));
            tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
                objects(&server.place("p"), &variables).await.put("one".into(), vec![7]).await.expect("stored");
            });
        });
    }

    /// Short check: `slow_transfers_complete_and_stalled_ones_fail` in `libs/objects`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_request_that_hears_nothing_for_a_minute_is_repeated() {
        let Some(server) = S3Server::start() else { return };
        let proxy = server.proxy();
        let objects = objects(&server.place("p"), &server.variables(&proxy)).await;
        objects.put("one".into(), vec![7]).await.unwrap();
        proxy.fail(Fault::Silent, 0..1);
        let read = within("the second try", objects.get("one".into(), None, 1)).await;
        assert_eq!(read.unwrap(), Some(vec![7]));
    }
}
