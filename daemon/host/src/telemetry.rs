//! The counters that the telemetry of a host samples.

use crate::host::Host;
use xsan_cluster::report::IoCounts;
use xsan_telemetry::{Device, Source};

impl Source for Host {
    fn guest_io(&self) -> IoCounts {
        self.volumes().qos().totals().get()
    }

    fn take_volume_io(&self) -> Vec<(xsan_types::VolumeId, IoCounts)> {
        self.volumes().qos().totals().take_changes()
    }

    fn open_devices(&self) -> Vec<Device> {
        let device = |(path, id)| Device { id, path, io: IoCounts::of_device(self.node(), id) };
        let embedded = self.embedded.iter().flat_map(|nodes| nodes.open_devices());
        self.daemon.devices.served().into_iter().map(device).chain(embedded).collect()
    }
}
