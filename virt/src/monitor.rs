//! Requests to a guest's QEMU, for what libvirt cannot do or does not know.

use crate::Error;
use crate::libvirt::Libvirt;
use serde_json::{Value, json};

async fn execute(libvirt: &impl Libvirt, domain: &str, command: &str, arguments: Value) -> Result<Value, Error> {
    let response = libvirt.monitor(domain, &json!({ "execute": command, "arguments": arguments }).to_string()).await?;
    Ok(serde_json::from_str::<Value>(&response).unwrap_or_default()["return"].clone())
}

/// Whether the guest is paused because a disk failed.
///
/// libvirt can miss a pause or a resume that directly follows its opposite, so QEMU decides. This also corrects libvirt's state.
pub(crate) async fn is_paused_by_error(libvirt: &impl Libvirt, domain: &str) -> Result<bool, Error> {
    let state = libvirt.state(domain).await?;
    if !state.is_paused() || state.0.contains("user") {
        return Ok(false);
    }
    let status = execute(libvirt, domain, "query-status", json!({})).await?;
    if status["running"] == true {
        for command in ["stop", "cont"] {
            execute(libvirt, domain, command, json!({})).await?;
        }
    }
    Ok(status["status"] == "io-error")
}

/// Makes QEMU reconnect to a volume, by reading its first sector. An idle guest would not cause that. Errors are ignored.
pub(crate) async fn reconnect(libvirt: &impl Libvirt, domain: &str, volume: &str) {
    let nodes = execute(libvirt, domain, "query-named-block-nodes", json!({})).await.unwrap_or_default();
    let is_volume = |node: &&Value| {
        let path = node["file"].as_str().and_then(|uri| uri.split('?').next());
        node["drv"] == "nbd" && path.and_then(|path| path.rsplit('/').next()) == Some(volume)
    };
    let nodes = nodes.as_array().into_iter().flatten().filter(is_volume);
    for node in nodes.filter_map(|node| node["node-name"].as_str()) {
        let read = json!({ "command-line": format!("qemu-io {node} \"read 0 512\"") });
        let _ = execute(libvirt, domain, "human-monitor-command", read).await;
    }
}
