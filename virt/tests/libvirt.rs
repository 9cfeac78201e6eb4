//! libvirt's bindings, against its test driver. The driver runs in this process, and starts with the running guest `test`.
#![allow(clippy::disallowed_methods, reason = "the test creates its runtime")]

use futures::{FutureExt, StreamExt};
use std::time::Duration;
use virt::connect::Connect;
use virt::domain::Domain;
use xsan_env::os::OsRuntime;
use xsan_virt::Error;
use xsan_virt::libvirt::{Libvirt, open};

const URI: &str = "test:///default";

#[tokio::test]
async fn a_paused_guest_is_reported_by_an_event_and_can_be_resumed() {
    let libvirt = open(Some(URI.into())).await.unwrap();
    assert_eq!(libvirt.domains().await.unwrap(), ["test"]);
    assert!(libvirt.versions().await.unwrap().daemon.is_some());
    assert!(libvirt.definition("1", true).await.unwrap().contains("<name>test</name>"));
    assert!(matches!(libvirt.state("other").await, Err(Error::Refused(error)) if error.kind == "not_found"));

    let mut events = libvirt.events().await.unwrap();
    assert_eq!(events.next().now_or_never(), None);
    Domain::lookup_by_name(&Connect::open(Some(URI)).unwrap(), "test").unwrap().suspend().unwrap();
    assert_eq!(OsRuntime::current().timeout(Duration::from_secs(60), events.next()).await, Some(Some(())));
    assert_eq!(libvirt.state("test").await.unwrap().0, "paused (user)");
    libvirt.order("test", xsan_virt::libvirt::Order::Resume).await.unwrap();
    assert_eq!(libvirt.state("test").await.unwrap().0, "running (unpaused)");
}
