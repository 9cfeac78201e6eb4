//! Space accounting is exact: when every volume was handed over, a device's allocated bytes are those of the shards
//! that its index shows. With less, space would be given away twice. More is a leak that only a restart would end.

use super::Broken;
use crate::world::{Host, World};
use xsan_wire::node::NodeApi;

/// No device has journal members left, and each accounts for every byte. Asked after a clean end of all gateways.
///
/// # Errors
/// Which device does not.
pub async fn holds(world: &World) -> Result<(), Broken> {
    for host in &world.hosts {
        accounts(host).await?;
    }
    Ok(())
}

async fn accounts(host: &Host) -> Result<(), Broken> {
    let devices = host.link.devices().await.map_err(|error| format!("n{}: {error}", host.number))?;
    let shards = host.allocated();
    for device in devices {
        if device.members != 0 || device.used != shards {
            return Err(format!("n{}: {shards} bytes of shards, {device:?}", host.number));
        }
    }
    Ok(())
}
