//! Actions on several volumes.

use crate::context::Context;
use crate::fields::invalid;
use xsan_api::ApiError;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, names};

/// The volumes that a request names.
pub(super) struct Selection<'a>(pub Vec<&'a str>);

impl<'a> Selection<'a> {
    pub fn of(cx: &'a Context) -> Result<Self, ClientError> {
        let volumes: Vec<&str> = cx.fields.all("volume").collect();
        volumes.iter().try_for_each(|name| cx.status.volume(name).map(drop))?;
        if volumes.is_empty() {
            return Err(invalid(
                "no volume is selected",
                "go back, and select volumes in the first column of the list",
            ));
        }
        Ok(Self(volumes))
    }

    /// The same for an action that a replica refuses.
    pub fn without_replicas(cx: &'a Context) -> Result<Self, ClientError> {
        cx.fields.all("volume").try_for_each(|name| super::volumes::changeable(cx, name).map(drop))?;
        Self::of(cx)
    }

    /// Sends a request for each volume. It stops at an error, which says what has been done.
    pub async fn each<T, F: IntoFuture<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn(String) -> F,
    ) -> Result<Vec<T>, ClientError> {
        let mut responses = Vec::new();
        for (count, name) in self.0.iter().enumerate() {
            let mut error = match request((*name).to_owned()).await {
                Ok(response) => {
                    responses.push(response);
                    continue;
                }
                Err(error) => ApiError::from(error),
            };
            if self.0.len() > 1 {
                let before = if count == 0 { "no volume".to_owned() } else { names(&self.0[..count]) };
                error.message = format!("stopped at volume {name}, after it succeeded for {before}: {}", error.message);
            }
            return Err(error.into());
        }
        Ok(responses)
    }
}

impl std::fmt::Display for Selection<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let [only] = self.0[..] { write!(f, "volume {only}") } else { f.write_str(&counted(self.0.len(), "volume")) }
    }
}
