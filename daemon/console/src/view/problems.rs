//! Lists of problems with their remedies.

use super::widgets::{badge, card};
use super::{states, words};
use maud::{Markup, html};
use std::cmp::Reverse;
use xsan_api::{ClusterStatus, ObjectKind, Problem};

/// Problems beyond this number are only counted.
const LISTED_MAX: usize = 20;

/// The problems that concern one object.
pub(crate) fn of<'a>(status: &'a ClusterStatus, kind: ObjectKind, name: &str) -> Vec<&'a Problem> {
    status.problems.iter().filter(|problem| problem.concerns(kind, name)).collect()
}

/// The problems as a section, unless there are none.
pub(crate) fn section(problems: Vec<&Problem>) -> Markup {
    html! { @if !problems.is_empty() { (card("problems", "Problems", html! {}, list(problems))) } }
}

/// The problems, the worst first.
pub(crate) fn list(mut problems: Vec<&Problem>) -> Markup {
    problems.sort_by_key(|problem| Reverse(problem.rank()));
    html! {
        ul.rows {
            @for problem in problems.iter().take(LISTED_MAX) {
                li.problem data-key={ (problem.code) (problem.subject) } {
                    (badge(states::severity(&problem.severity)))
                    div {
                        p { strong { (words::sentence(&problem.message)) } }
                        p.muted { (words::sentence(&problem.advice)) }
                    }
                    span.code.muted.wide { (problem.code) }
                }
            }
            @if problems.len() > LISTED_MAX { li.muted { (problems.len() - LISTED_MAX) " more; see " code { "xsan health" } } }
        }
    }
}
