//! What objects of cold segments are called: `CLUSTER/VOLUME/NUMBER-GENERATION-POOL-GROUP`. Only the first one is hexadecimal.

use xsan_types::{ClusterId, Generation, PgId, PoolId, SegmentName, VolumeId};

pub(crate) fn of_cluster(cluster: ClusterId) -> String {
    format!("{:032x}/", cluster.0)
}

pub(crate) fn of_volume(cluster: ClusterId, volume: VolumeId) -> String {
    format!("{:032x}/{}/", cluster.0, volume.0)
}

pub(crate) fn of_segment(cluster: ClusterId, segment: SegmentName) -> String {
    let SegmentName { volume, generation, number, pg } = segment;
    format!("{}{number}-{}-{}-{}", of_volume(cluster, volume), generation.0, pg.pool.0, pg.index)
}

/// What says that a place is the cluster's bucket.
pub(crate) fn of_mark(cluster: ClusterId) -> String {
    format!("{:032x}/bucket", cluster.0)
}

/// What the names of a cluster's probes begin with.
pub fn probe_prefix(cluster: ClusterId) -> String {
    of_cluster(cluster) + "probe-"
}

/// The segment of a volume that an object holds; `None`: somebody else's object.
pub(crate) fn parse(cluster: ClusterId, volume: VolumeId, name: &str) -> Option<SegmentName> {
    let mut parts = name.rsplit_once('/')?.1.split('-');
    let number = parts.next()?.parse().ok()?;
    let generation = Generation(parts.next()?.parse().ok()?);
    let pg = PgId { pool: PoolId(parts.next()?.parse().ok()?), index: parts.next()?.parse().ok()? };
    Some(SegmentName { volume, generation, number, pg }).filter(|segment| of_segment(cluster, *segment) == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_which_segment_it_is() {
        let pg = PgId { pool: PoolId(3), index: 17 };
        let segment = SegmentName { volume: VolumeId(12), generation: Generation(4), number: 90_001, pg };
        let name = of_segment(ClusterId(0xab), segment);
        assert_eq!(name, "000000000000000000000000000000ab/12/90001-4-3-17");
        assert_eq!(parse(ClusterId(0xab), segment.volume, &name), Some(segment));
        for other in ["readme", "1-2-3", "1-2-3-4-5", "1-2-3-x", "2026-01-02-03", "copy/1-2-3-4", ""] {
            let name = of_volume(ClusterId(0xab), segment.volume) + other;
            assert_eq!(parse(ClusterId(0xab), segment.volume, &name), None, "{other}");
        }
    }
}
