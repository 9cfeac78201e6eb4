//! Actions on several volumes.

use super::plan::{Action, Command, Plan, Planned};
use super::volumes::page_of;
use crate::context::Context;
use crate::fields::invalid;
use crate::view::form::{Input, select_name};
use crate::view::layout::Section;
use maud::html;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, names};
use xsan_api::{ApiError, CreateSnapshot, DeleteVolume, Role, SetPolicy};

pub(crate) const SNAPSHOT: Action =
    Action::new("snapshot-volumes", "Take snapshots", Role::Operator, Section::Volumes, |cx| Box::pin(snapshot(cx)));
pub(crate) const SET_POLICY: Action =
    Action::new("set-policy-of-volumes", "Set policy", Role::Operator, Section::Volumes, |cx| Box::pin(set_policy(cx)));
pub(crate) const DELETE: Action =
    Action::new("delete-volumes", "Delete", Role::Operator, Section::Volumes, |cx| Box::pin(delete(cx)));

/// The volumes that a request names.
#[derive(Clone)]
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

    pub fn back(&self) -> String {
        if let [only] = self.0[..] { page_of(only) } else { "/volumes".to_owned() }
    }

    pub fn command(&self, of_volume: impl Fn(&str) -> Command) -> Command {
        Command::all(self.0.iter().map(|name| of_volume(name)))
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

async fn snapshot(cx: &Context) -> Planned<'_> {
    let volumes = Selection::of(cx)?;
    let form = html! {
        p { "The snapshots of " (volumes.0.join(", ")) " are of one instant." }
        (Input::optional("name", "Name", "The default is the current time.").render(&cx.fields))
    };
    let command =
        Command::new("snapshot create").argument(volumes.0[0]).options("with", volumes.0[1..].iter().copied());
    Ok(Plan::new(
        format!("Take snapshots of {volumes}"),
        form,
        command.option("name", cx.fields.text("name")),
        volumes.back(),
        async move {
            let request = CreateSnapshot {
                volumes: cx.fields.list("volume"),
                name: cx.fields.optional("name"),
                ..CreateSnapshot::default()
            };
            let created = cx.client.create_snapshot(&request).await?;
            Ok(format!("snapshot {} of {volumes} created", created.name))
        },
    ))
}

async fn set_policy(cx: &Context) -> Planned<'_> {
    let (volumes, policy) = (Selection::of(cx)?, cx.fields.text("policy"));
    let (consent, allow_less_redundancy) = super::less_redundancy(cx);
    let form = html! { (select_name("policy", "Policy", policy, "The pool's policy", &cx.policy_names())) (consent) };
    let command = volumes.command(|name| {
        Command::new("volume set")
            .argument(name)
            .option("policy", policy)
            .flag("no-policy", policy.is_empty())
            .flag("allow-less-redundancy", allow_less_redundancy)
    });
    Ok(Plan::new(format!("Set the policy of {volumes}"), form, command, volumes.back(), async move {
        let request = &SetPolicy { policy: cx.fields.optional("policy"), allow_less_redundancy };
        volumes.each(|name| cx.client.set_volume_policy(&name, request)).await?;
        Ok(format!("the policy of {volumes} is set"))
    }))
}

async fn delete(cx: &Context) -> Planned<'_> {
    let volumes = Selection::of(cx)?;
    if let Some(name) = volumes.0.iter().find(|name| cx.status.volume(name).is_ok_and(super::volumes::is_in_use)) {
        return Err(invalid(format!("volume {name} is in use"), "stop its guest, or delete it on its own page"));
    }
    let command = volumes.command(|name| Command::new("volume delete").argument(name).flag("with-snapshots", true));
    let text = format!(
        "These volumes move to the trash with their snapshots: {}. They are deleted permanently after one day, or earlier if their \
         pool runs low on free space.",
        volumes.0.join(", ")
    );
    let confirmation = volumes.to_string();
    let plan = Plan::new(format!("Delete {volumes}"), html! {}, command, "/volumes", async move {
        let request = &DeleteVolume { with_snapshots: true, ..DeleteVolume::default() };
        volumes.each(|name| cx.client.delete_volume(&name, request)).await?;
        Ok(format!("{volumes} deleted"))
    });
    Ok(plan.losing(&confirmation, text))
}
