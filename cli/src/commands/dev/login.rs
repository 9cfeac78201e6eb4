//! The link that logs in to the console of a development cluster.

use std::path::PathBuf;
use std::time::Duration;
use xsan_api::client::{Client, ClientError};
use xsan_api::{CreateApiToken, Done, Role};
use xsan_env::Env;

const NAME: &str = "dev-console";
const VALID_SECONDS: u64 = 30 * 86_400;
/// The cluster is usable without the link, so its start does not wait longer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Replaces the token of the previous start, and returns the link, or why there is none.
pub(super) async fn link(env: &Env, admin_socket: PathBuf, url: &str) -> String {
    let client = Client::new(env.clone(), admin_socket);
    let create = async {
        // If this fails for an existing token, so does the creation.
        let _: Result<Done, ClientError> = client.revoke_api_token(NAME).await;
        let request = CreateApiToken { name: NAME.into(), role: Role::Admin, seconds: VALID_SECONDS, tenant: None };
        client.create_api_token(&request).await.map_err(|error| error.to_string())
    };
    match env.timeout(TIMEOUT, create).await.unwrap_or_else(|| Err("the request timed out".into())) {
        Ok(created) => format!("{url}/login?token={}", created.token),
        Err(error) => format!("{url} (cannot create a token: {error}; try `xsan api-token create`)"),
    }
}
