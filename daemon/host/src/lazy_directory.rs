//! A directory that is created at the first use that succeeds. An error of the system disk while a daemon starts thus does not keep
//! it from saving files later.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::OnceCell;
use xsan_env::file::OsDirectory;
use xsan_env::runtime::BoxFuture;
use xsan_env::{AppendFile, Directory, Env};

type Pending<T> = BoxFuture<'static, io::Result<T>>;

#[derive(Clone)]
pub(crate) struct LazyDirectory {
    env: Env,
    path: PathBuf,
    opened: Arc<OnceCell<OsDirectory>>,
}

impl LazyDirectory {
    pub(crate) fn new(env: &Env, path: PathBuf) -> Self {
        Self { env: env.clone(), path, opened: Arc::default() }
    }

    fn call<T: 'static>(
        &self,
        name: &str,
        call: impl FnOnce(&OsDirectory, &str) -> Pending<T> + Send + 'static,
    ) -> Pending<T> {
        let (Self { env, path, opened }, name) = (self.clone(), name.to_owned());
        Box::pin(async move { call(opened.get_or_try_init(|| OsDirectory::open(&env, path)).await?, &name).await })
    }
}

impl Directory for LazyDirectory {
    fn read(&self, name: &str) -> Pending<Option<Vec<u8>>> {
        let (Self { env, path, .. }, read) = (self.clone(), self.call(name, OsDirectory::read));
        Box::pin(async move { if env.blocking(move || path.try_exists()).await? { read.await } else { Ok(None) } })
    }
    fn replace_atomic(&self, name: &str, bytes: Vec<u8>) -> Pending<()> {
        self.call(name, |directory, name| directory.replace_atomic(name, bytes))
    }
    fn append(&self, name: &str) -> Pending<Box<dyn AppendFile>> {
        self.call(name, OsDirectory::append)
    }
    fn remove(&self, name: &str) -> Pending<()> {
        self.call(name, OsDirectory::remove)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_are_saved_as_soon_as_their_directory_can_be_created() {
        let path = std::env::temp_dir().join(format!("xsan-lazy-{}", std::process::id()));
        std::os::unix::fs::symlink("nowhere/at/all", &path).expect("an obstacle");
        let directory = LazyDirectory::new(&xsan_env::OsRuntime::current(), path.clone());
        assert_eq!(directory.read("file").await.expect("it is empty"), None);
        assert!(directory.replace_atomic("file", vec![1]).await.is_err());
        std::fs::remove_file(&path).expect("removed");
        directory.replace_atomic("file", vec![2]).await.expect("saved");
        assert_eq!(directory.read("file").await.expect("read"), Some(vec![2]));
        std::fs::remove_dir_all(path).expect("removed");
    }
}
