//! Requests of a stranger to the TCP listener of the admin API and the console, after TLS. docs/protocol/admin.md.

use super::admin_api::{self, STATE};
use crate::streams::block_on;
use crate::{Dice, Outcome, Target, shape_of};
use raft_meta::{MetaState, Transaction};
use std::sync::LazyLock;
use xsan_admin::server::site;
use xsan_api::{API_TOKEN_PREFIX, Caller, CreateApiToken, Role};
use xsan_env::{Listener, OsRuntime};
use xsan_https::{listener, tokens};

/// See the module.
pub const TARGET: Target = Target { name: "admin_site", sample, repair: admin_api::repair, run, ..Target::PLAIN };

/// It has a token whose name the stranger knows.
static WITH_TOKEN: LazyLock<MetaState> = LazyLock::new(|| {
    let (mut state, mut transaction) = (STATE.clone(), Transaction::default());
    let request = CreateApiToken { name: "alice".into(), role: Role::Admin, seconds: 1, tenant: None };
    tokens::create(&state, &mut transaction, &request, &Caller::local(None), u64::MAX).expect("a token");
    state.apply(&transaction.into()).expect("applied");
    state
});

fn sample(dice: &mut Dice) -> Vec<u8> {
    let headers = format!("authorization: Bearer {API_TOKEN_PREFIX}{}-alice\r\nhost: xsan", "0f".repeat(32));
    String::from_utf8_lossy(&admin_api::sample(dice)).replace("host: xsan", &headers).into_bytes()
}

fn run(bytes: &[u8]) -> Outcome {
    block_on(async {
        let (env, (socket, dialer)) = (OsRuntime::current(), Listener::memory(1 << 20));
        let site = site(admin_api::admin(&env, &WITH_TOKEN));
        let task = env.spawn("site", listener::serve_site(socket, site, None));
        let text = admin_api::exchange(dialer.connect().await.expect("connected"), bytes).await;
        task.abort();
        let responses: Vec<&str> = text.split("HTTP/1.1 ").skip(1).collect();
        let is_data = |response: &&str| response.starts_with("200") && response.contains("type: application/json");
        assert!(!responses.iter().any(is_data), "a request without a valid token was answered: {text}");
        let codes: Vec<&str> = responses.iter().filter_map(|response| response.get(..3)).collect();
        assert!(!codes.contains(&"500"), "an internal error: {text}");
        Outcome { accepted: codes.contains(&"401"), shape: shape_of(&codes) }
    })
}
