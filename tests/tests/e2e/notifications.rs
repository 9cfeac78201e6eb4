//! Notifications to a real SMTP server and an HTTP receiver (docs/design/notifications.md).

use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use xsan_env::Mutex;
use xsan_tests::receiver::Receiver;
use xsan_tests::{Cluster, Hosts, eventually, tools};

/// Every secret contains it.
const SECRET: &str = "s3cr3t";

struct MailServer {
    child: Child,
    /// The options of `xsan notify add-mail` for it, and the same with a wrong password.
    options: [String; 2],
    mails: Arc<Mutex<Vec<Value>>>,
}

impl MailServer {
    fn start(dir: &Path) -> Option<Self> {
        if !tools::installed(&["/usr/lib/python3/dist-packages/aiosmtpd", "qemu-io"]) {
            return None;
        }
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
        let file = |name: &str, text: &str| {
            std::fs::write(dir.join(name), text).expect("written");
            tools::name(&dir.join(name))
        };
        let [ca, key] = [file("ca.pem", &identity.cert.pem()), file("key.pem", &identity.signing_key.serialize_pem())];
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", include_str!("mail_server.py"), &ca, &key, SECRET]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("started");
        let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        let (port, mails) = (lines.next().expect("its port"), Arc::<Mutex<Vec<Value>>>::default());
        let log = Arc::clone(&mails);
        std::thread::spawn(move || lines.for_each(|line| log.lock().push(serde_json::from_str(&line).expect("JSON"))));
        let options = [file("password", &format!("{SECRET}\n")), file("wrong", &format!("not {SECRET}"))].map(|password| {
            format!(
                "--server localhost:{port} --ca-file {ca} --user xsan --password-file {password} --from xsan@example.com \
                 --to ops@example.com"
            )
        });
        Some(Self { child, options, mails })
    }

    /// The titles so far, without the ID of the cluster.
    fn titles(&self) -> Vec<String> {
        let title = |mail: &Value| Some(mail["title"].as_str()?.split_once("] ")?.1.to_owned());
        self.mails.lock().iter().map(|mail| title(mail).expect("a title")).collect()
    }

    /// Waits for a mail whose title begins so, and returns the titles up to it. They are then forgotten.
    fn until(&self, start: &str) -> Vec<String> {
        eventually(start, || match self.titles() {
            titles if titles.last().is_some_and(|last| last.starts_with(start)) => Ok(()),
            titles => Err(format!("{titles:?}")),
        });
        let titles = self.titles();
        self.mails.lock().drain(..titles.len());
        titles
    }
}

impl Drop for MailServer {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        drop(self.child.wait());
    }
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

#[test]
fn a_dead_disk_a_dead_leader_and_a_lost_quorum_each_give_one_mail_and_maintenance_gives_none() {
    let mut hosts = Hosts::started(3);
    let Some(server) = MailServer::start(hosts.dir(1).parent().expect("the cluster's directory")) else { return };
    hosts.ok(1, &words("volume create vm1 --size 16MiB"));
    let uri = hosts.ok(1, &words("volume stat vm1"))["uri"].as_str().expect("a URI").to_owned();
    tools::succeed("qemu-io", &["-f", "raw", "-c", "write 0 4M", &uri]);
    hosts.ok(1, &words(&format!("notify add-mail ops {} --delay 4s", server.options[0])));
    assert_eq!(hosts.ok(2, &words("notify test ops --all-hosts")).as_array().map(Vec::len), Some(3));
    eventually("all hosts have sent a test", || (server.titles().len() == 3).then_some(()).ok_or_else(String::new));
    server.until("Test");

    for node in 1..=3 {
        hosts.wait_until_whole(node);
        hosts.ok(node, &words(&format!("node maintenance n{node} --for 1h")));
        hosts.signal(node, "TERM");
        hosts.reap(node);
        hosts.restart(node);
        hosts.wait_until_whole(node);
        hosts.ok(node, &words(&format!("node maintenance n{node} --end")));
    }

    let (disk, pulled) = (hosts.dir(3).join("device.img"), hosts.dir(3).join("pulled.img"));
    // A restart or an election can outlast the delay, so the states that they pass through are muted.
    let passing = ["NODE_SILENT", "METADATA_SILENT"];
    for problem in passing.into_iter().chain(["NODE_DOWN n3", "DEVICE_MISSING"]) {
        hosts.ok(1, &words(&format!("notify mute {problem} --for 1h")));
    }
    hosts.kill(3);
    std::fs::rename(&disk, &pulled).expect("moved");
    hosts.restart(3);
    eventually("n3 is up without its disk", || {
        let status = hosts.status(1);
        let problems = status["problems"].as_array().expect("a list");
        let codes: Vec<&str> = problems.iter().filter_map(|problem| problem["code"].as_str()).collect();
        let is_settled = codes.contains(&"DEVICE_MISSING") && !codes.iter().any(|code| code.starts_with("NODE_"));
        if is_settled { Ok(()) } else { Err(codes.join(" ")) }
    });
    hosts.ok(1, &words("notify unmute DEVICE_MISSING"));
    assert_eq!(server.until("WARNING"), ["WARNING: node n3: disk missing"]);
    std::fs::rename(&pulled, &disk).expect("moved");
    let added = hosts.run(3, &["device", "add", &tools::name(&disk)]);
    assert!(added.code == 0 || added.stderr.contains("returned by itself"), "{added:?}");
    assert_eq!(server.until("Resolved"), ["Resolved: node n3: disk missing"]);
    hosts.ok(1, &words("notify unmute NODE_DOWN n3"));

    let nodes = hosts.status(1)["nodes"].clone();
    let leader = (1..=3).find(|node| nodes[node - 1]["metadata"] == "leader").expect("a leader");
    let (second, last) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    hosts.kill(leader);
    assert_eq!(server.until("WARNING"), [format!("WARNING: node n{leader}: down")]);
    let mut status = Command::new(xsan_tests::cluster::program());
    let status =
        xsan_tests::cluster::outcome(status.arg("--admin").arg(hosts.dir(last).join("admin.sock")).arg("status"));
    let is_short = status.stdout.lines().all(|line| line.chars().count() <= 100 || line.starts_with("NBD: "));
    assert!(is_short && status.stdout.contains("next step  restart the node"), "{}", status.stdout);
    assert!(!status.stdout.contains("--accept-data-loss"), "{}", status.stdout);

    for code in passing {
        hosts.ok(last, &["notify", "unmute", code]);
    }
    hosts.kill(second);
    let titles = server.until("ERROR");
    assert!(titles.len() == 1 && titles[0].contains("(and 1 more)"), "{titles:?}");
    hosts.restart(leader);
    hosts.restart(second);
    let titles = server.until("Resolved");
    assert!(titles.iter().rev().skip(1).all(|title| title.starts_with("Improved")), "{titles:?}");
}

#[test]
fn a_failed_backup_reaches_every_receiver_although_one_hangs_and_no_secret_is_shown() {
    let (cluster, receiver) = (Cluster::started(), Receiver::start());
    let Some(server) = MailServer::start(&cluster.dir()) else { return };
    let (xsan, dir) = (|text: &str| cluster.ok(&words(text)), tools::name(&cluster.dir()));
    let add = |name: &str, options: &str| {
        let url = receiver.url(&format!("/{name}/{SECRET}"));
        xsan(&format!("notify add-webhook {name} --url {url} --delay 1s {options}"))
    };
    std::fs::write(format!("{dir}/pasted"), "Bearer tk_1\n").expect("written");
    for (format, file) in [("json", "password"), ("gotify", "password"), ("ntfy", "pasted")] {
        add(format, &format!("--format {format} --secret-file {dir}/{file}"));
    }
    drop([add("slack", "--format slack"), add("hang", ""), add("moved", ""), add("errors", "--errors-only")]);
    xsan(&format!("notify add-mail ops {} --delay 1s", server.options[0]));
    xsan(&format!("notify add-mail wrong {} --errors-only", server.options[1]));
    xsan(&format!("notify add-heartbeat beat --every 1s --url {}", receiver.url("/beat")));
    xsan("notify mute NOTIFICATION_FAILED --for 1h");
    let refused = cluster.run(&words("notify test wrong"));
    assert!(refused.code == 7 && refused.stdout.contains("535"), "{refused:?}");

    std::fs::create_dir(cluster.dir().join("nas")).expect("created");
    cluster.create_volume("vm1", "4MiB");
    xsan(&format!("backup repository add nas {dir}/nas"));
    xsan("backup create vm1 --to nas");
    assert!(cluster.run(&words("backup list nas")).stdout.contains("vm1"));
    assert_eq!(xsan("backup schedule set daily vm1 --to nas --every 1d")["schedule"]["place"], format!("{dir}/nas"));
    xsan("backup schedule run daily --wait");
    std::fs::rename(cluster.dir().join("nas"), cluster.dir().join("away")).expect("moved");
    xsan("backup schedule run daily");
    assert_eq!(server.until("WARNING"), ["WARNING: backup failed"]);
    std::fs::rename(cluster.dir().join("away"), cluster.dir().join("nas")).expect("moved");
    xsan("backup schedule run daily --wait");
    assert_eq!(server.until("Resolved"), ["Resolved: backup failed"]);

    eventually("each receiver has both messages, and one fails", || {
        let counts =
            ["/json", "/gotify", "/ntfy", "/slack", "/errors", "/elsewhere"].map(|path| receiver.at(path).len());
        let health = cluster.run(&["health"]).stdout;
        (counts == [2, 2, 2, 2, 0, 0] && health.contains("redirects"))
            .then_some(())
            .ok_or(format!("{counts:?} {health}"))
    });
    assert!(receiver.at("/beat").len() >= 2 && !receiver.at("/hang").is_empty());
    let [json, gotify, ntfy, slack] = ["/json", "/gotify", "/ntfy", "/slack"].map(|path| receiver.at(path).remove(0));
    let field = |body: &str, pointer: &str| serde_json::from_str::<Value>(body).ok()?.pointer(pointer).cloned();
    assert_eq!(field(&json.body, "/problems/0/code"), Some("BACKUP_FAILED".into()));
    let verify = "import hmac, sys; print(hmac.new(sys.argv[1].encode(), sys.argv[2].encode(), 'sha256').hexdigest())";
    let signature = tools::succeed("python3", &["-c", verify, SECRET, &json.body]);
    assert!(json.head.contains(&format!("xsan-signature: sha256={}", signature.trim())), "{json:?}");
    assert!(gotify.head.contains(&format!("x-gotify-key: {SECRET}")) && field(&gotify.body, "/message").is_some());
    assert!(ntfy.head.contains("?title=%5BXSAN") && ntfy.body.contains("\nNext step: "), "{ntfy:?}");
    assert!(ntfy.head.contains("authorization: Bearer tk_1"), "{ntfy:?}");
    assert_eq!(field(&slack.body, "/mrkdwn"), Some(false.into()));

    xsan(&format!("support-bundle {dir}/bundle.tar.gz"));
    let bundle = tools::succeed("tar", &["-xzOf", &format!("{dir}/bundle.tar.gz")]);
    let shown = ["notify list", "health", "audit", "events"].map(|command| cluster.run(&words(command)).stdout);
    for text in shown.into_iter().chain([bundle, cluster.log(), format!("{refused:?}")]) {
        assert!(!text.contains(SECRET) && !text.is_empty(), "{text}");
    }
    let metadata = cluster.run(&words(&format!("debug meta {dir}/meta"))).stdout;
    let bytes = format!("{:?}", SECRET.as_bytes());
    assert!(metadata.contains("target/ops") && !metadata.contains(bytes.trim_matches(['[', ']'])), "{metadata}");
}

#[test]
fn a_refusal_or_a_slow_server_neither_blocks_nor_repeats_a_message() {
    let (cluster, receiver) = (Cluster::started(), Receiver::start());
    let Some(server) = MailServer::start(&cluster.dir()) else { return };
    let xsan = |text: &str| cluster.ok(&words(text));
    xsan("notify mute NOTIFICATION_FAILED --for 1h");
    xsan(&format!(
        "notify add-mail ops {},gone@example.com,bob@example.com --delay 1s --cluster-name east",
        server.options[0]
    ));
    xsan(&format!("notify add-mail slow {} --delay 1s", server.options[0].replace("ops@", "slow@")));
    for name in ["busy", "refusing"] {
        cluster.ok(&[
            "notify",
            "add-webhook",
            name,
            "--delay",
            "1s",
            "--url",
            &format!(" {} ", receiver.url(&format!("/{name}"))),
        ]);
    }
    let without_ca: Vec<&str> = words(&server.options[0])
        .as_chunks()
        .0
        .iter()
        .filter(|[flag, _]| *flag != "--ca-file")
        .flatten()
        .copied()
        .collect();
    xsan(&format!("notify add-mail stranger {} --errors-only", without_ca.join(" ")));
    assert!(cluster.run(&words("notify test stranger")).stdout.contains("--ca-file"));

    let titles_for = |name: &str| -> Vec<String> {
        let mails = server.mails.lock();
        let own = mails.iter().filter(|mail| mail["to"][0] == format!("{name}@example.com"));
        own.filter_map(|mail| mail["title"].as_str().map(str::to_owned)).collect()
    };
    let until = |count: usize| {
        eventually("each recipient has the message", || {
            let counts = [
                titles_for("ops").len(),
                titles_for("bob").len(),
                titles_for("slow").len(),
                receiver.at("/refusing").len(),
            ];
            if counts.iter().all(|own| *own >= count) { Ok(()) } else { Err(format!("{counts:?}")) }
        });
    };
    xsan("node stop n2");
    until(1);
    xsan("node start n2");
    until(2);
    for name in ["ops", "bob", "slow"] {
        let titles = titles_for(name);
        assert!(titles[0].contains("] WARNING: ") && titles[1] != titles[0], "{titles:?}");
        assert!(titles[0].starts_with(if name == "slow" { "[XSAN n1,n2,...]" } else { "[XSAN east]" }), "{titles:?}");
    }
    assert_eq!(server.mails.lock()[0]["from"], tools::succeed("uname", &["-n"]).trim());
    assert_ne!(receiver.at("/refusing")[0].body, receiver.at("/refusing")[1].body);
    assert_eq!(receiver.at("/busy").len(), 1);
    let health = cluster.run(&["health"]).stdout;
    assert!(health.contains("mail to gone@example.com was refused") && health.contains("413"), "{health}");
}
