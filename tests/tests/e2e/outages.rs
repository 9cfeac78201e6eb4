//! Outages that last longer than the engine lets a request wait, which takes a minute. The gateway's own tests are shorter.

mod soak {
    use std::io::{BufRead, BufReader, Write};
    use std::process::Stdio;
    use xsan_tests::tools::{installed, tool};
    use xsan_tests::{Hosts, eventually, within};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_guest_outlasts_an_outage_in_which_a_tool_gives_up() {
        if !installed(&["qemu-io"]) {
            return;
        }
        let hosts = Hosts::started(3);
        for name in ["vm1", "other"] {
            hosts.ok(1, &["volume", "create", name, "--size", "16MiB"]);
        }
        let mut own = hosts.connect(1, "other").await.expect("the volume is served");
        // Without a reconnect delay, a closed connection would be an error too.
        let uri = format!("nbd+unix:///vm1?socket={}", hosts.dir(1).join("nbd.sock").display());
        let guest = tool("qemu-io").args(["-f", "raw", &uri]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut guest = guest.expect("qemu-io runs");
        let (mut commands, output) = guest.stdin.take().zip(guest.stdout.take()).expect("pipes");
        let lines = BufReader::new(output).lines().map_while(Result::ok);
        let mut results = lines.filter(|line| line.contains("wrote") || line.contains("failed"));
        writeln!(commands, "write -P 1 0 4k").expect("sent");
        assert!(results.next().is_some_and(|line| line.contains("wrote")));

        for node in [2, 3] {
            hosts.signal(node, "STOP");
        }
        writeln!(commands, "write -P 2 0 4k").expect("sent");
        let failed = within("the tool gives up", own.write(0, &[1; 4096], 0)).await;
        assert_eq!(failed.expect_err("its hosts are offline").errno(), Some(5));
        eventually("the engine has given up both writes", || {
            let log = std::fs::read_to_string(hosts.dir(1).join("xsan.log")).unwrap_or_default();
            if log.matches("request failed").count() >= 2 { Ok(()) } else { Err(log) }
        });
        for node in [2, 3] {
            hosts.signal(node, "CONT");
        }
        let result = results.next().expect("a result");
        assert!(result.contains("wrote"), "{result}");
        drop(commands);
        assert!(guest.wait().expect("it ends").success());
        let mut reader = hosts.connect(1, "vm1").await.expect("the volume is served");
        assert_eq!(reader.read(0, 4096).await.expect("a read"), [2; 4096]);
    }
}
