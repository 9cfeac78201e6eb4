//! The description of an action.

use super::form::Form;
use crate::context::Context;
use crate::fields::address;
use crate::view::layout::Section;
use futures::future::BoxFuture;
use maud::{Markup, html};
use xsan_api::Role;
use xsan_api::client::ClientError;

pub(super) type Planned<'a> = Result<Plan<'a>, ClientError>;

/// Declares the actions of a file by section, and lists them in `ALL`. An action needs the role of its operation, unless the
/// operation's handler requires a higher one for its request.
///
/// `CONSTANT = "name", "label", operation [as Role] => function(arguments after the context);`
macro_rules! actions {
    ($($section:ident {$(
        $id:ident = $name:literal, $label:literal, $operation:ident $(as $role:ident)? => $plan:ident($($argument:expr),*);
    )+})+) => {
        $($(pub(crate) const $id: super::Action = super::Action {
            name: $name,
            label: $label,
            role: [$(xsan_api::Role::$role,)? xsan_api::op::$operation().rule.role][0],
            section: $crate::view::layout::Section::$section,
            plan: |cx| Box::pin($plan(cx $(, $argument)*)),
        };)+)+
        pub(super) const ALL: &[super::Action] = &[$($($id),+),+];
    };
}
pub(super) use actions;

/// Something that a user can do.
pub(crate) struct Action {
    /// The last segment of its address.
    pub(super) name: &'static str,
    /// The text of its button.
    pub(super) label: &'static str,
    /// Who is offered it. The API checks the role again.
    pub(super) role: Role,
    pub(crate) section: Section,
    pub(super) plan: for<'a> fn(&'a Context) -> BoxFuture<'a, Planned<'a>>,
}

impl Action {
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

/// An action with the current input.
pub(super) struct Plan<'a> {
    pub form: Form<'a>,
    /// Checks the input and makes the change. It is polled only after the form was submitted and confirmed.
    pub run: BoxFuture<'a, Result<Outcome, ClientError>>,
}

/// The result of an action.
pub(crate) enum Outcome {
    /// What was done, and the page that shows it. By default, that is where the form came from.
    Done { message: String, next: Option<String> },
    /// It is in this response only, and in no cookie or address: a secret, or the result of a daemon that is about to end.
    Page { title: String, body: Markup },
    /// A download.
    File { name: &'static str, bytes: axum::body::Bytes },
}

impl Outcome {
    pub(super) fn at(next: impl Into<String>, message: String) -> Self {
        Self::Done { message, next: Some(next.into()) }
    }
}

impl From<String> for Outcome {
    fn from(message: String) -> Self {
        Self::Done { message, next: None }
    }
}
