//! Finds the guests of a daemon that did not record them, by their command lines (docs/design/ownership.md#clients).

use super::Attachments;
use raft_meta::format::ATTACHMENTS_SINCE;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::process::Process;
use xsan_gateway::observer::Departure;

/// How long the start of a daemon waits for the command lines.
const READ_FOR: Duration = Duration::from_secs(2);

impl Attachments {
    /// Attaches the QEMU processes that were started with a volume of one of `sockets`, as disconnected clients.
    pub async fn discover(self: &Arc<Self>, sockets: Vec<String>) {
        let (env, view) = (&self.member.env, self.member.view());
        if view.version() >= ATTACHMENTS_SINCE {
            return;
        }
        let search = move || {
            let found = Process::ids().into_iter().filter_map(|pid| Some((pid, Process::with_id(pid)?.arguments())));
            found.map(|(pid, arguments)| (pid, exports(&arguments, &sockets))).collect::<Vec<_>>()
        };
        for (pid, names) in env.timeout(READ_FOR, env.blocking(search)).await.unwrap_or_default() {
            for volume in names.iter().filter_map(|name| view.volume_named(name)) {
                if let Some(client) = Arc::clone(self)
                    .admit(Some(volume.id), format!("unix:pid={pid}"), false, super::Usage::Volume { may_write: true })
                    .await
                {
                    client.ended(Departure::Interrupted);
                }
            }
        }
    }
}

/// The exports of `sockets` in a QEMU command line: as JSON, as options, or in a URI.
fn exports(arguments: &[String], sockets: &[String]) -> Vec<String> {
    let program = arguments.first().and_then(|path| path.rsplit('/').next());
    if !program.is_some_and(|name| name.starts_with("qemu") || name == "kvm") {
        return Vec::new();
    }
    let export = |argument: &String| {
        let words: Vec<&str> =
            argument.split(['"', ',', ':', '=', '?', '{', '}']).filter(|it| !it.is_empty()).collect();
        words.iter().any(|word| sockets.iter().any(|socket| socket == word)).then_some(())?;
        words.windows(2).find_map(|pair| match pair[0].rsplit('.').next()? {
            "export" | "exportname" => Some(pair[1].to_owned()),
            "nbd+unix" => Some(pair[1].trim_start_matches('/').to_owned()),
            _ => None,
        })
    };
    arguments.iter().filter_map(export).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exports_of_this_daemon_in_a_qemu_command_line_are_found() {
        let disks = [
            r#"{"driver":"nbd","server":{"type":"unix","path":"/run/nbd.sock"},"export":"a.1","node-name":"n"}"#,
            "file.driver=nbd,file.server.path=/run/nbd.sock,file.export=b",
            "file=nbd+unix:///c?socket=/run/nbd.sock,if=virtio",
            "nbd:unix:/run/nbd.sock:exportname=d",
            "nbd+unix:///e?socket=/other/run/nbd.sock",
        ];
        let found = |program| {
            let arguments: Vec<String> = [program].into_iter().chain(disks).map(str::to_owned).collect();
            exports(&arguments, &["/run/nbd.sock".to_owned()])
        };
        assert_eq!(found("/usr/bin/qemu-system-x86_64"), ["a.1", "b", "c", "d"]);
        assert!(found("/bin/sh").is_empty());
    }
}
