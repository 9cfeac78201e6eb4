//! The settings of the admin API over HTTPS.

use super::{Settings, out_of_range};
use std::collections::BTreeSet;
use std::net::IpAddr;
use xsan_admin::server::CertificateSource;
use xsan_cluster::error::ClusterError;

pub(super) const NAMES_MAX: usize = 32;

/// Names below `xsan.internal` identify nodes.
fn is_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_host_name = text.len() <= 253 && text.split('.').all(is_label);
    text.parse::<IpAddr>().is_ok() || (is_host_name && !text.to_ascii_lowercase().ends_with(".xsan.internal"))
}

impl Settings {
    pub(super) fn check_https(&self) -> Result<(), ClusterError> {
        if self.admin_names.len() > NAMES_MAX {
            return Err(out_of_range("admin_names", &format!("[{} names]", self.admin_names.len())));
        }
        if let Some(name) = self.admin_names.iter().find(|name| !is_name(name)) {
            return Err(out_of_range("admin_names", &format!("[{name:?}]")));
        }
        let (certificate, key) = (&self.admin_certificate, &self.admin_key);
        for (setting, path, other) in [("admin_certificate", certificate, key), ("admin_key", key, certificate)] {
            if let Some(path) = path.as_ref().filter(|path| !path.is_absolute() || other.is_none()) {
                return Err(out_of_range(setting, &format!("{path:?}")));
            }
        }
        Ok(())
    }

    /// Where the certificate of `admin_listen` comes from.
    pub fn admin_certificate_source(&self) -> CertificateSource {
        if let (Some(chain), Some(key)) = (self.admin_certificate.clone(), self.admin_key.clone()) {
            return CertificateSource::Files { chain, key };
        }
        CertificateSource::Cluster(self.https_names().into_iter().collect())
    }

    /// The names of a certificate from the cluster's CA.
    pub(crate) fn https_names(&self) -> BTreeSet<String> {
        let bound = self.admin_listen.map(|address| address.ip()).filter(|ip| !ip.is_unspecified());
        let own = xsan_https::tls::default_names(&self.address, &self.host);
        let names = own.into_iter().chain(bound.map(|ip| ip.to_string())).chain(self.admin_names.iter().cloned());
        names.filter(|name| is_name(name)).collect()
    }
}
