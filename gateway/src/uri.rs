//! NBD URIs, as specified in `doc/uri.md` of the NBD project.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Everything except the unreserved characters of RFC 3986, `/`, and the `@` of snapshot names.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/').remove(b'@');

/// The URI of an export on a unix socket.
pub fn unix(export: &str, socket: &Path) -> String {
    let socket = percent_encode(socket.as_os_str().as_bytes(), ESCAPED);
    format!("nbd+unix:///{}?socket={socket}", percent_encode(export.as_bytes(), ESCAPED))
}

/// The URI of an export on TCP.
pub fn tcp(export: &str, address: SocketAddr) -> String {
    // The zone of a link-local IPv6 address follows a percent sign (RFC 6874).
    let address = address.to_string().replace('%', "%25");
    format!("nbd://{address}/{}", percent_encode(export.as_bytes(), ESCAPED))
}

/// The socket path in a URI from [`unix`].
pub fn socket(uri: &str) -> Option<PathBuf> {
    let (_, path) = uri.strip_prefix("nbd+unix:")?.split_once("socket=")?;
    Some(OsString::from_vec(percent_decode_str(path).collect()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_socket_path_survives_a_uri() {
        assert_eq!(unix("vm1@first", Path::new("/run/x-1/nbd.sock")), "nbd+unix:///vm1@first?socket=/run/x-1/nbd.sock");
        assert_eq!(unix("v", Path::new("/ö a&b#c%41+")), "nbd+unix:///v?socket=/%C3%B6%20a%26b%23c%2541%2B");
        let path = PathBuf::from(OsString::from_vec((1..=255).collect()));
        assert_eq!(socket(&unix("v", &path)), Some(path));
        assert_eq!(socket(&tcp("v", "[fd00::1]:10809".parse().expect("an address"))), None);
    }
}
