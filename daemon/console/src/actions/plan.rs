//! The description of an action.

use crate::context::Context;
use crate::fields::address;
use crate::view::layout::Section;
use futures::future::BoxFuture;
use maud::{Markup, html};
use xsan_api::Role;
use xsan_api::client::ClientError;
use xsan_env::quote::shell;

pub(super) type Planned<'a> = Result<Plan<'a>, ClientError>;

/// Something that a user can do.
pub(crate) struct Action {
    /// The last segment of its address.
    pub(super) name: &'static str,
    /// The text of its button.
    pub(super) label: &'static str,
    /// Who is offered it. The API checks the role again.
    pub(super) role: Role,
    pub(super) section: Section,
    pub(super) plan: for<'a> fn(&'a Context) -> BoxFuture<'a, Planned<'a>>,
}

impl Action {
    /// A button that opens the form, if the user's role permits the action.
    pub(crate) fn button(&self, cx: &Context, subjects: &[(&str, &str)]) -> Markup {
        self.link(cx, "button", self.label, subjects)
    }

    /// The same for the main action of a page.
    pub(crate) fn primary(&self, cx: &Context, subjects: &[(&str, &str)]) -> Markup {
        self.link(cx, "button primary", self.label, subjects)
    }

    /// The same in a row of a table.
    pub(crate) fn in_row(&self, cx: &Context, text: &str, subjects: &[(&str, &str)]) -> Markup {
        self.link(cx, "button small", text, subjects)
    }

    fn link(&self, cx: &Context, class: &str, text: &str, subjects: &[(&str, &str)]) -> Markup {
        html! {
            @if cx.caller.role >= self.role {
                a class=(class) href=(address(&format!("/actions/{}", self.name), subjects)) {
                    (text)
                    @if let Some((_, subject)) = subjects.last() { span.hidden { " " (subject) } }
                }
            }
        }
    }
}

/// An action with the current input.
pub(super) struct Plan<'a> {
    pub title: String,
    /// Its explanation and its controls.
    pub form: Markup,
    pub loss: Option<Loss>,
    pub command: Command,
    /// Where Cancel leads.
    pub back: String,
    /// Checks the input and makes the change. It is polled only after the form was submitted and confirmed.
    pub run: BoxFuture<'a, Result<Outcome, ClientError>>,
}

/// What a destructive action destroys, and the name that confirms it.
pub(super) struct Loss {
    pub text: String,
    pub name: String,
}

impl Loss {
    pub(super) fn new(name: &str, text: String) -> Self {
        Self { text, name: name.to_owned() }
    }
}

/// What was done, and the page that shows it.
pub(super) struct Outcome {
    pub message: String,
    pub next: String,
}

pub(super) fn done(message: String, next: impl Into<String>) -> Result<Outcome, ClientError> {
    Ok(Outcome { message, next: next.into() })
}

/// A command line of `xsan`, quoted for a shell.
pub(super) struct Command(String);

impl Command {
    pub(super) fn new(subcommand: &str) -> Self {
        Self(format!("xsan {subcommand}"))
    }

    pub(super) fn argument(self, value: &str) -> Self {
        Self(format!("{} {}", self.0, shell(value)))
    }

    /// An argument that the user may not have typed yet.
    pub(super) fn input(self, value: &str, placeholder: &str) -> Self {
        self.argument(if value.is_empty() { placeholder } else { value })
    }

    /// An option, unless its value is empty.
    pub(super) fn option(self, name: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.flag(name, true).argument(value) }
    }

    pub(super) fn flag(self, name: &str, is_set: bool) -> Self {
        if is_set { Self(format!("{} --{name}", self.0)) } else { self }
    }

    pub(super) fn text(&self) -> String {
        self.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::Command;

    #[test]
    fn input_stays_one_argument_of_the_command() {
        let command = Command::new("volume create").input("", "NAME").option("size", "1 GiB; id").option("pool", "");
        assert_eq!(command.flag("shared", false).text(), "xsan volume create NAME --size '1 GiB; id'");
    }
}
