//! Selects the daemon that a command calls: an admin socket, or an HTTPS URL.

use crate::failure::Failure;
use crate::{node_dir, output};
use clap::Args;
use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_env::input;
use xsan_env::os::OsRuntime;

/// Heading that keeps the options of all commands apart from those of one command.
pub const GLOBAL: &str = "Global options";
/// There is no flag for the token, because other users can read a command line.
const TOKEN_VARIABLE: &str = "XSAN_ADMIN_TOKEN";

#[derive(Debug, Args)]
#[allow(missing_docs, reason = "clap would show it as the description of the program")]
pub struct Endpoint {
    /// Admin socket of the daemon, or its URL: `https://HOST:PORT[/PATH]`. Default: /var/lib/xsan/admin.sock.
    #[arg(long, global = true, help_heading = GLOBAL, env = "XSAN_ADMIN", value_name = "SOCKET|URL")]
    pub admin: Option<PathBuf>,
    /// File that contains the API token for a URL. Default: the value of XSAN_ADMIN_TOKEN.
    #[arg(long, global = true, help_heading = GLOBAL, env = "XSAN_ADMIN_TOKEN_FILE", value_name = "FILE")]
    admin_token_file: Option<PathBuf>,
    /// PEM file of the CA that issued the certificate of a URL.
    #[arg(long, global = true, help_heading = GLOBAL, env = "XSAN_ADMIN_CA", value_name = "FILE")]
    admin_ca: Option<PathBuf>,
}

fn no_admin() -> Failure {
    Failure::usage(
        "no cluster found: this host is not a cluster node, and no admin socket was specified",
        "run `xsan cluster init` or `xsan node join`; for another cluster, pass --admin DIR/admin.sock or set XSAN_ADMIN",
    )
}

fn unreadable(path: &Path) -> impl FnOnce(std::io::Error) -> Failure {
    Failure::io(format!("cannot read {}", path.display()))
}

impl Endpoint {
    fn url(&self) -> Option<&str> {
        self.admin.as_ref()?.to_str().filter(|text| text.contains("://"))
    }

    /// A client of the daemon, which has not connected yet.
    pub fn client(&self) -> Result<Client, Failure> {
        let env = OsRuntime::current();
        let client = match self.url() {
            Some(url) if url.starts_with("http://") => {
                return Err(Failure::usage(
                    "the URL must begin with https://",
                    "give the daemon's HTTPS address, or the path of its admin socket",
                ));
            }
            Some(url) => Client::https(env, url, &self.ca()?)?.with_token(&input::token(&self.token()?)),
            None => Client::new(env, self.admin.clone().or_else(node_dir::installed_socket).ok_or_else(no_admin)?),
        };
        let notify =
            || output::remark("still waiting for the daemon; `xsan health` shows whether the cluster is blocked");
        Ok(client.on_slow_response(notify))
    }

    /// Refuses a URL for a command that needs `what` of the daemon's host.
    pub fn require_local(&self, what: &str) -> Result<(), Failure> {
        let message = format!("this command does not work over HTTPS, because it uses the host's {what}");
        let next_step = "run it on a host of the cluster, without a URL in --admin or XSAN_ADMIN";
        self.url().map_or(Ok(()), |_| Err(Failure::usage(&message, next_step)))
    }

    fn ca(&self) -> Result<String, Failure> {
        let next_step = "pass --admin-ca FILE or set XSAN_ADMIN_CA; `xsan api-token ca` on a host prints the cluster's";
        let path =
            self.admin_ca.as_ref().ok_or_else(|| Failure::usage("a URL requires a CA certificate", next_step))?;
        input::read_pem(path).map_err(unreadable(path))
    }

    fn token(&self) -> Result<String, Failure> {
        if let Some(path) = &self.admin_token_file {
            return input::read_text(path, 4096).map_err(unreadable(path));
        }
        let next_step =
            "pass --admin-token-file FILE or set XSAN_ADMIN_TOKEN; `xsan api-token create` on a host prints one";
        let token =
            std::env::var_os(TOKEN_VARIABLE).ok_or_else(|| Failure::usage("a URL requires an API token", next_step))?;
        Ok(token.to_string_lossy().into_owned())
    }
}
