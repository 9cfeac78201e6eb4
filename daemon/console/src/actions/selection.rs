//! Actions on several volumes.

use super::form::Form;
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::fields::invalid;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, names};
use xsan_api::{ApiError, DeleteVolume};

actions! {
    Volumes {
        DELETE = "delete-volumes", "Delete", delete_volume => delete();
    }
}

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

    /// Sends a request for each volume. It stops at an error, which says what has been done.
    pub async fn each<T, F: IntoFuture<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn(String) -> F,
    ) -> Result<(), ClientError> {
        for (count, name) in self.0.iter().enumerate() {
            if let Err(error) = request((*name).to_owned()).await {
                let mut error = ApiError::from(error);
                if self.0.len() > 1 {
                    let before = if count == 0 { "no volume".to_owned() } else { names(&self.0[..count]) };
                    error.message =
                        format!("stopped at volume {name}, after it succeeded for {before}: {}", error.message);
                }
                return Err(error.into());
            }
        }
        Ok(())
    }
}

impl std::fmt::Display for Selection<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let [only] = self.0[..] { write!(f, "volume {only}") } else { f.write_str(&counted(self.0.len(), "volume")) }
    }
}

async fn delete(cx: &Context) -> Planned<'_> {
    let volumes = Selection::of(cx)?;
    if let Some(name) = volumes.0.iter().find(|name| cx.status.volume(name).is_ok_and(super::volumes::is_in_use)) {
        return Err(invalid(format!("volume {name} is in use"), "stop its guest, or delete it on its own page"));
    }
    let mut form = Form::new(cx, format!("Delete {volumes}"), "volume delete").of_each(&volumes.0);
    form.flag("with-snapshots", true);
    let text = format!(
        "These volumes move to the trash with their snapshots: {}. They are deleted permanently after one day, or earlier if their \
         pool runs low on free space.",
        volumes.0.join(", ")
    );
    form.loses(&volumes.to_string(), text);
    form.runs(async move {
        let request = &DeleteVolume { with_snapshots: true, ..DeleteVolume::default() };
        volumes.each(|name| cx.client.delete_volume(&name, request)).await?;
        Ok(Outcome::at("/volumes", format!("{volumes} deleted")))
    })
}
