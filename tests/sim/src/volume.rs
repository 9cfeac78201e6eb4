//! A volume of the cluster as the simulator knows it, whoever serves it.

use crate::model::Model;
use crate::shape::VolumeShape;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, MutexGuard, PoisonError};
use xsan_types::VolumeId;

/// A volume under test.
pub struct TestVolume {
    /// Its identity.
    pub id: VolumeId,
    /// Its name, and that of its export.
    pub name: String,
    /// What the seed says of it.
    pub shape: VolumeShape,
    /// Guests that use it, or will again.
    pub guests: AtomicUsize,
    /// It is getting another size.
    pub resizing: AtomicBool,
    model: Mutex<Model>,
}

impl TestVolume {
    /// One that nobody has used.
    #[must_use]
    pub fn new(id: VolumeId, name: String, shape: VolumeShape, honest_only: bool) -> Self {
        let model = Mutex::new(Model::new(shape.bytes, honest_only));
        Self { id, name, shape, guests: AtomicUsize::new(0), resizing: AtomicBool::new(false), model }
    }

    /// What may be read of it, for a moment.
    pub fn model(&self) -> MutexGuard<'_, Model> {
        self.model.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
