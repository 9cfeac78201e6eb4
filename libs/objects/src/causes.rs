//! Explains why a connection to another system has failed.

use rustls::CertificateError;
use std::error::Error;
use std::io;

/// An error and its causes. The `source` of an `io::Error` skips the error that it wraps.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    })
}

/// The text of the innermost cause.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// What is wrong and what to do, if TLS has caused the error. `ca_setting` is where the user names a CA.
pub fn tls_fault(error: &(dyn Error + 'static), ca_setting: &str) -> Option<String> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    use rustls::Error::{InvalidCertificate, InvalidMessage};
    let error = causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>())?;
    let advice = match error {
        InvalidCertificate(CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }) => {
            "use a name that is in the certificate's subjectAltName"
        }
        InvalidCertificate(Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }) => {
            "renew the certificate, or correct the clock"
        }
        InvalidCertificate(CertificateError::Other(_)) => {
            "the server needs a certificate with CA:FALSE, also if it is self-signed; `openssl req -x509` creates one with \
             `-addext basicConstraints=CA:FALSE`"
        }
        // A system CA of the same name makes a self-signed certificate fail in other ways than as unknown.
        InvalidCertificate(_) => {
            return Some(format!(
                "its certificate is not trusted; set {ca_setting} to a PEM file with the certificate of its CA"
            ));
        }
        InvalidMessage(_) => "this port does not begin with TLS; check the port and the protocol",
        _ => "the server must accept TLS 1.2 or 1.3 without a client certificate",
    };
    Some(format!("{error}; {advice}"))
}
