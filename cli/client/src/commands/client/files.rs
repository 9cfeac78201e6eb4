//! The directory of a client, with the file names that QEMU, libvirt and libnbd expect.

use crate::{Failure, refused};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;
use xsan_api::{IssuedCertificate, user_id};

const AUTHORITY: &str = "ca-cert.pem";
const CERTIFICATE: &str = "client-cert.pem";
const KEY: &str = "client-key.pem";

/// A new key, in a temporary file until its certificate arrives.
pub(super) struct Files {
    dir: PathBuf,
    key: NamedTempFile,
    /// In PEM.
    pub public_key: String,
}

impl Files {
    /// Creates the key. For a client that `is_new`, nothing may be replaced.
    pub fn prepare(dir: &Path, owner: Option<&str>, is_new: bool) -> Result<Self, Failure> {
        let mut paths = [AUTHORITY, CERTIFICATE, KEY].into_iter().map(|name| dir.join(name));
        if let Some(path) = paths.find(|path| is_new && path.symlink_metadata().is_ok()) {
            let next = "choose another --dir, or replace a client's files with `xsan client rotate`";
            return Err(refused("exists", format!("{} already exists", path.display()), next));
        }
        let owner = owner.map(user_id).transpose().map_err(Failure::io("cannot use --owner"))?;
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
        let pair = pair.map_err(|error| refused("internal", format!("cannot create a key: {error}"), ""))?;
        let write = || {
            if !dir.is_dir() {
                DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
                // The umask must not keep the owner of the key out.
                fs::set_permissions(dir, Permissions::from_mode(0o755))?;
            }
            let replaced = dir.join(KEY).metadata().ok();
            let mode = replaced.as_ref().filter(|_| owner.is_none()).map_or(0o600, |old| old.mode() & 0o640);
            let key = temporary(dir, &pair.serialize_pem(), 0o600)?;
            let (user, group) = replaced.map(|old| (old.uid(), old.gid())).unzip();
            fchown(key.as_file(), owner.or(user), group)?;
            key.as_file().set_permissions(Permissions::from_mode(mode))?;
            io::Result::Ok(key)
        };
        let key = write().map_err(Failure::io(format!("cannot write the key to {}", dir.display())))?;
        Ok(Self { dir: dir.to_owned(), key, public_key: pair.public_key_pem() })
    }

    /// Replaces the three files, after all are written.
    pub fn install(self, issued: &IssuedCertificate) -> Result<(), Failure> {
        let Self { dir, key, .. } = self;
        let write = || {
            let authority = temporary(&dir, &issued.authority, 0o644)?;
            let certificate = temporary(&dir, &issued.certificate, 0o644)?;
            for (file, name) in [(authority, AUTHORITY), (certificate, CERTIFICATE), (key, KEY)] {
                file.persist(dir.join(name))?;
            }
            File::open(&dir)?.sync_all()
        };
        write().map_err(Failure::io(format!("cannot write the certificates to {}", dir.display())))
    }
}

fn temporary(dir: &Path, text: &str, mode: u32) -> io::Result<NamedTempFile> {
    // It is created with mode 600.
    let mut file = NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    Ok(file)
}
