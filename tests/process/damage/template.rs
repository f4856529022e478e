//! Builds the data directories that every cell starts from.

use std::io;

use anyhow::{Result, bail};

use kontiki_tests::harness::server::Binary;

use super::ATTEMPTS_MAX;
use super::data::{Data, Phase};
use super::files::{check_kinds, locate, remove_free_segments, spoil_recycled_values, wal_segments};
use super::image::Image;
use super::members::Members;
use super::table::Part;

/// The number of writes in each run of the members after the compaction. Their values fill a history chunk.
const WRITES_PER_RUN: usize = 100;

/// The flags that keep the WAL of a cluster as short as that of a single member.
const FLAGS: &[&str] = &["--snapshot-catchup-entries=5"];

/// The directories of a cluster that was stopped gracefully, and the writes that they hold.
pub(super) struct Template {
    pub data: Data,
    /// The directory `member` of each member.
    pub images: Vec<Image>,
    /// Copies of the members' directories from several checkpoints earlier.
    pub older_images: Vec<Image>,
}

impl Template {
    /// Builds the template for a cluster of `count` members.
    ///
    /// After an untimely election, a member may catch up by a snapshot and then lack some kinds of files. The
    /// template is built again in that case, and also if a leader has kept old WAL segments for a follower.
    pub(super) fn build(binary: &Binary, count: usize) -> Result<Template> {
        const PARTS: [Part; 3] = [Part::WalObsolete, Part::HistoryOld, Part::IndexTree];
        for _ in 0..ATTEMPTS_MAX {
            let template = Template::populate(binary, count)?;
            let is_missing = |part: &Part| template.images.iter().any(|image| locate(image, *part).is_none());
            match PARTS.into_iter().find(is_missing) {
                Some(part) => println!("building the template again, because a member has no {part:?}"),
                None if template.has_wal_for_older_index() => {
                    println!("building the template again, because a WAL reaches back to the older index");
                }
                None => return Ok(template),
            }
        }
        bail!("all {ATTEMPTS_MAX} templates were incomplete")
    }

    /// Returns whether a member still has the first WAL segment that it created after its older copy was made. The
    /// index of that copy would then be no damage.
    fn has_wal_for_older_index(&self) -> bool {
        self.images
            .iter()
            .zip(&self.older_images)
            .any(|(image, older)| wal_segments(image).min() <= wal_segments(older).max().map(|last| last + 1))
    }

    /// Runs a new cluster four times. Each run ends with a checkpoint.
    fn populate(binary: &Binary, count: usize) -> Result<Template> {
        let mut members = Members::new(binary, count)?;
        let (mut data, address) = (Data::default(), members.client(0));
        let addresses: Vec<_> = (0..count).map(|member| members.client(member)).collect();
        let capture = |members: &Members| -> io::Result<Vec<Image>> {
            (0..count).map(|member| Image::capture(&members.member_dir(member))).collect()
        };
        let stop = |members: &mut Members, data: &Data| {
            (0..count).try_for_each(|member| data.hash(members.client(member)).map(drop))?;
            members.stop_all()
        };
        members.start_all(FLAGS)?;
        data.write_initial(address)?;
        stop(&mut members, &data)?;
        let older_images = capture(&members)?;

        members.start_all(FLAGS)?;
        data.delete_and_compact(&addresses)?;
        stop(&mut members, &data)?;
        for _ in 0..2 {
            members.start_all(FLAGS)?;
            data.write_versions(address, Phase::Checkpointed, WRITES_PER_RUN)?;
            // These compactions pass only writes that create keys, so they leave nothing to rewrite.
            data.finish_reclaim(&addresses)?;
            stop(&mut members, &data)?;
        }
        for dir in (0..count).map(|member| members.member_dir(member)) {
            remove_free_segments(&dir)?;
            spoil_recycled_values(&dir)?;
        }
        let images = capture(&members)?;
        images.iter().chain(&older_images).try_for_each(check_kinds)?;
        Ok(Template { data, images, older_images })
    }
}
