//! The building blocks of pages. They render values and call nothing.

pub(crate) mod chart;
pub(crate) mod layout;
pub(crate) mod outlook;
pub(crate) mod recovery;
pub(crate) mod states;
pub(crate) mod widgets;
pub(crate) mod words;
