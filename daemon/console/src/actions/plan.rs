//! The description of an action.

use crate::context::Context;
use crate::fields::address;
use crate::view::layout::Section;
use futures::future::BoxFuture;
use maud::{Markup, html};
use xsan_api::client::ClientError;
use xsan_api::operation::Rule;
use xsan_api::{CommandLine, Role};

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
    pub(super) const fn new(
        name: &'static str,
        label: &'static str,
        role: Role,
        section: Section,
        plan: for<'a> fn(&'a Context) -> BoxFuture<'a, Planned<'a>>,
    ) -> Self {
        Self { name, label, role, section, plan }
    }

    /// A button that opens the form for the objects that are selected in the surrounding form.
    pub(crate) fn for_selection(&self, cx: &Context) -> Markup {
        html! { @if cx.caller.role >= self.role { button formaction={ "/actions/" (self.name) } { (self.label) } } }
    }

    /// As [`Action::button`], or a disabled button with the reason.
    pub(crate) fn unless(&self, cx: &Context, obstacle: Option<&str>, subjects: &[(&str, &str)]) -> Markup {
        match obstacle.filter(|_| cx.caller.role >= self.role) {
            Some(reason) => html! { span.muted.small { (reason) } button disabled { (self.label) } },
            None => self.button(cx, subjects),
        }
    }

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

/// The texts of an action that is one operation on one object, without further input. `{}` stands for the name of the object.
pub(super) struct Plain {
    /// The field that names the object.
    pub field: &'static str,
    pub title: &'static str,
    pub command: &'static str,
    /// What it does, or what it destroys.
    pub effect: Effect,
    pub done: &'static str,
}

pub(super) enum Effect {
    Harmless(&'static str),
    Loss(&'static str),
}

impl Plain {
    pub(super) fn plan<'a>(self, cx: &'a Context, rule: Rule, section: Section) -> Plan<'a> {
        let name = cx.fields.text(self.field);
        let form = html! { @if let Effect::Harmless(text) = self.effect { p { (text) } } };
        let command = Command::new(self.command).argument(name);
        let plan = Plan::new(self.title.replace("{}", name), form, command, section.path(), async move {
            cx.client.send(rule.method, &rule.path_with(&[name]), b"{}".to_vec()).await?;
            Ok(self.done.replace("{}", name))
        });
        if let Effect::Loss(text) = self.effect { plan.losing(name, text.to_owned()) } else { plan }
    }
}

/// Declares a [`Plain`] action. Its role and its request follow from its operation.
macro_rules! plain_action {
    ($name:literal, $label:literal, $operation:ident, $section:ident, $plain:expr) => {{
        use $crate::actions::plan::{Action, Effect, Plain};
        const RULE: xsan_api::operation::Rule = xsan_api::op::$operation().rule;
        Action::new($name, $label, RULE.role, Section::$section, |cx| {
            Box::pin(async move { Ok($plain.plan(cx, RULE, Section::$section)) })
        })
    }};
}
pub(super) use plain_action;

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

impl<'a> Plan<'a> {
    /// An action that destroys nothing, and whose `run` returns its message. It leads back to where it came from.
    pub fn new(
        title: impl Into<String>,
        form: Markup,
        command: Command,
        back: impl Into<String>,
        run: impl Future<Output = Result<String, ClientError>> + Send + 'a,
    ) -> Self {
        let back = back.into();
        let next = back.clone();
        Self { title: title.into(), form, loss: None, command, back, run: Box::pin(async { done(run.await?, next) }) }
    }

    pub fn losing(self, name: &str, text: String) -> Self {
        Self { loss: Some(Loss::new(name, text)), ..self }
    }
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

/// The result of an action.
pub(crate) enum Outcome {
    /// What was done, and the page that shows it.
    Done { message: String, next: String },
    /// It is in this response only, and in no cookie or address: a secret, or the result of a daemon that is about to end.
    Page { title: String, body: Markup },
    /// A download.
    File { name: &'static str, bytes: axum::body::Bytes },
}

pub(super) fn done(message: String, next: impl Into<String>) -> Result<Outcome, ClientError> {
    Ok(Outcome::Done { message, next: next.into() })
}

/// The commands that do what a form does, with the fields that the user has filled in so far.
pub(super) struct Command(Vec<CommandLine>);

impl Command {
    pub(super) fn new(subcommand: &str) -> Self {
        Self(vec![CommandLine::new(subcommand)])
    }

    /// Several commands, each on its own line.
    pub(super) fn all(commands: impl Iterator<Item = Self>) -> Self {
        Self(commands.flat_map(|command| command.0).collect())
    }

    fn extend(self, add: impl Fn(CommandLine) -> CommandLine) -> Self {
        Self(self.0.into_iter().map(add).collect())
    }

    /// The option once for each value.
    pub(super) fn options<'a>(self, name: &str, values: impl IntoIterator<Item = &'a str>) -> Self {
        values.into_iter().fold(self, |command, value| command.option(name, value))
    }

    pub(super) fn argument(self, value: &str) -> Self {
        self.extend(|line| line.argument(value))
    }

    /// An argument that the user may not have typed yet.
    pub(super) fn input(self, value: &str, placeholder: &str) -> Self {
        self.argument(if value.is_empty() { placeholder } else { value })
    }

    /// An option, unless its value is empty.
    pub(super) fn option(self, name: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.extend(|line| line.option(name, value)) }
    }

    /// An option whose value the user may not have typed yet.
    pub(super) fn required_option(self, name: &str, value: &str, placeholder: &str) -> Self {
        self.extend(|line| line.option(name, if value.is_empty() { placeholder } else { value }))
    }

    pub(super) fn flag(self, name: &str, is_set: bool) -> Self {
        self.extend(|line| line.flag(name, is_set))
    }

    pub(super) fn text(&self) -> String {
        self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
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
