//! Volumes as disks of libvirt guests, and disk images.
