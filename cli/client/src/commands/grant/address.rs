//! The grants that come with a service address.

use crate::arguments::name;
use crate::{Failure, output};
use clap::Args;
use xsan_api::client::Client;
use xsan_api::{Grant, Grantee, command};

/// Whom to admit, together with the argument `address`.
#[derive(Debug, Args)]
pub struct Admitted {
    /// Admit TLS connections with a certificate from `xsan client create`. Can be repeated.
    #[arg(long = "client", value_name = "NAME", value_parser = name, requires = "address")]
    clients: Vec<String>,
    /// Admit TCP connections from one address, or from a network such as 10.0.5.0/24. Can be repeated.
    #[arg(long = "network", value_name = "ADDRESS[/PREFIX]", requires = "address")]
    networks: Vec<String>,
    /// Also admit unconfined programs on the hosts. A volume that has any grant refuses them otherwise.
    #[arg(long, requires = "address")]
    local: bool,
}

impl Admitted {
    pub fn grants(self) -> Vec<Grant> {
        let clients = self.clients.into_iter().map(|name| Grantee::Client { name });
        let networks = self.networks.into_iter().map(|network| Grantee::Network { network });
        let all = clients.chain(networks).chain(self.local.then_some(Grantee::Local));
        all.map(|grantee| Grant { grantee, read_only: false }).collect()
    }

    /// As [`Admitted::grants`], for a volume that may have guests.
    pub async fn confirmed(self, client: &Client, volume: &str, yes: bool) -> Result<Vec<Grant>, Failure> {
        let keeps_guests = self.local || self.clients.is_empty() && self.networks.is_empty();
        if !keeps_guests {
            super::confirm_first_grant(client, volume, yes).await?;
        }
        Ok(self.grants())
    }
}

/// Says so if the service address of a volume serves nobody.
pub async fn warn_without_grant(client: &Client, volume: &str) -> Result<(), Failure> {
    let access = client.list_grants(volume).await?;
    if !access.grants.iter().any(|grant| grant.grantee.is_remote()) {
        let add = command!("grant add {} --network ADDRESS", volume);
        output::warning!("no machine may open volume {volume} there yet; admit one with `{add}`");
    }
    Ok(())
}
