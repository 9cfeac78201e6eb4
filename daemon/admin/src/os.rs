//! The support bundle of this host. A child process collects it, so that reading and compressing logs delays no heartbeat.
#![allow(clippy::disallowed_methods, reason = "it needs a real machine")]

use crate::handler::{Admin, Refusal, Routes, invalid};
use axum::body::Bytes;
use std::process::Stdio;
use xsan_api::op;
use xsan_cluster::ClusterError;

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::support_bundle(), support_bundle)
}

async fn support_bundle(admin: Admin) -> Result<Bytes, Refusal> {
    let socket = admin.cluster.facts_of(&|_| None).await.dir.join("admin.sock");
    if admin.serving().is_err() || !socket.exists() {
        return invalid("this process has no admin socket");
    }
    let failed = || ClusterError::io("cannot create the support bundle");
    let directory = tempfile::tempdir().map_err(failed())?;
    let file = directory.path().join("bundle.tar.gz");
    // An upgrade may have replaced the file of this program.
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command.arg("--admin").arg(socket).arg("support-bundle").arg(&file).stdin(Stdio::null()).kill_on_drop(true);
    let ended = command.output().await.map_err(failed())?;
    if !ended.status.success() {
        return Err(failed()(std::io::Error::other(String::from_utf8_lossy(&ended.stderr).trim())).into());
    }
    Ok(tokio::fs::read(file).await.map_err(failed())?.into())
}
