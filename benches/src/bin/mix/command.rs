//! Runs `xsan` commands. An error is explained only if its kind allows a retry, and a host has failed meanwhile.

use crate::hypervisor::Hypervisor;
use crate::world::{TIME_LIMIT, World};
use serde_json::Value;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use xsan_benches::process::Result;

/// The kinds after which docs/errors.md says to try again.
const TEMPORARY: [&str; 3] = ["unavailable", "closed", "fenced"];

/// A command, whose words are separated by spaces.
pub struct Xsan<'a> {
    world: &'a World,
    actor: &'a str,
    host: usize,
    words: String,
    done_if: Option<&'static str>,
    undo: Option<String>,
}

/// The result of a command that has worked.
pub struct Answer {
    /// The JSON documents of its output; none if an attempt without an answer has done the work.
    pub documents: Vec<Value>,
    /// Exit code 3.
    pub is_negative: bool,
    /// An earlier attempt may have taken effect too.
    pub was_repeated: bool,
    /// The host that answered.
    pub host: usize,
}

impl Answer {
    pub fn json(mut self) -> Value {
        self.documents.pop().unwrap_or_default()
    }
}

impl World {
    /// A command for `host`, or for another one while it is offline. It is recorded as a step of `actor`, unless that is empty.
    pub fn xsan<'a>(&'a self, actor: &'a str, host: usize, words: impl Into<String>) -> Xsan<'a> {
        Xsan { world: self, actor, host, words: words.into(), done_if: None, undo: None }
    }

    /// The output of a command that changes nothing.
    pub fn ask(&self, words: &str) -> Result<Value> {
        Ok(self.xsan("", 0, words).answer()?.json())
    }
}

impl Xsan<'_> {
    /// If a repetition fails with this kind, an earlier attempt has taken effect.
    pub fn done_if(self, kind: &'static str) -> Self {
        Self { done_if: Some(kind), ..self }
    }

    /// The command fills this new volume, which is deleted before a repetition.
    pub fn filling(self, volume: &str) -> Self {
        Self { undo: Some(format!("volume delete {volume} --yes --now --force")), ..self }
    }

    /// Runs it. A negative result is an error.
    pub fn run(self) -> Result<Answer> {
        let (words, answer) = (self.words.clone(), self.answer()?);
        if answer.is_negative {
            Err(format!("`xsan {words}` exits with 3: {}", answer.json()).into())
        } else {
            Ok(answer)
        }
    }

    /// Runs it without a repetition. Returns its output or its error object.
    pub fn once(self) -> Result<std::result::Result<Value, Value>> {
        let outcome = self.attempt(self.world.online(self.host), &self.words)?;
        Ok(outcome
            .map(|(mut documents, _)| documents.pop().unwrap_or_default())
            .inspect_err(|error| self.note(format_args!("{error}"))))
    }

    /// Runs it, and repeats it after explained errors.
    pub fn answer(self) -> Result<Answer> {
        let (world, began, mut was_repeated) = (self.world, Instant::now(), false);
        loop {
            let host = world.online(self.host);
            let error = match self.attempt(host, &self.words)? {
                Ok((documents, is_negative)) => return Ok(Answer { documents, is_negative, was_repeated, host }),
                Err(error) => error,
            };
            let kind = error["kind"].as_str().unwrap_or_default();
            if was_repeated && self.done_if == Some(kind) {
                return Ok(Answer { documents: Vec::new(), is_negative: false, was_repeated, host });
            }
            let advised = error["next_step"].as_str().and_then(|step| step.split_once("`xsan volume release "));
            if let Some((volume, _)) = advised.and_then(|(_, rest)| rest.split_once('`'))
                && world.may_await_client(volume)
                && began.elapsed() < TIME_LIMIT
            {
                world.xsan(self.actor, host, format!("volume release {volume}")).run()?;
                // All guests are this one process.
                let name = volume.split_whitespace().next().unwrap_or_default();
                world.xsan(self.actor, host, format!("volume unfence {name} --force --yes")).run()?;
                continue;
            }
            let is_leftover = was_repeated && self.undo.is_some() && kind == "exists";
            let is_stale = error["message"].as_str().is_some_and(|it| it.contains("information may be out of date"));
            let is_explained = (TEMPORARY.contains(&kind) || is_leftover || is_stale) && world.has_failure_since(began);
            if !is_explained || began.elapsed() > TIME_LIMIT {
                return Err(format!("`xsan {}` failed at n{host}: {error}", self.words).into());
            }
            self.note(format_args!("explained by the failure: {error}"));
            world.pause(Duration::from_secs(1))?;
            if let Some(undo) = &self.undo {
                // If the volume remains, the next attempt shows it.
                drop(self.attempt(world.online(self.host), undo)?);
            }
            was_repeated = true;
        }
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        if !self.actor.is_empty() {
            self.world.note(self.actor, text);
        }
    }

    /// Its output and whether it is negative, or its error object.
    fn attempt(&self, host: usize, words: &str) -> Result<std::result::Result<(Vec<Value>, bool), Value>> {
        self.world.check()?;
        self.note(format_args!("n{host}: xsan {words}"));
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--signal=KILL", &TIME_LIMIT.as_secs().to_string()]).arg(&self.world.program);
        command.arg("--admin").arg(self.world.host_dir(host).join("admin.sock")).args(["--output", "json"]);
        command.envs(Hypervisor::of(&self.world.dir, host).environment());
        let output = command.args(words.split_whitespace()).stdin(Stdio::null()).output()?;
        if let Some(code @ (0 | 3)) = output.status.code() {
            let documents = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
            return Ok(Ok((documents.collect::<serde_json::Result<_>>()?, code == 3)));
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let error = stderr.lines().rev().find_map(|line| serde_json::from_str(line).ok().filter(Value::is_object));
        Ok(
            Err(error
                .ok_or_else(|| format!("`xsan {words}` at n{host} hung or crashed ({}): {stderr}", output.status))?),
        )
    }
}
