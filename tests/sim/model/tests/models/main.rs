//! The models, within bounds that are searched in seconds.

mod rules;
mod volume;
