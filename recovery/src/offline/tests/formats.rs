//! Tests that an intact file of another format is refused and left alone, and is told from a corrupt one.

use engine::quarantine;
use storage::pager::page::PAGE_SIZE;

use super::*;

/// A structure that carries a format number.
#[derive(Clone, Copy, Debug)]
enum Part {
    ActiveChunk,
    /// The finished chunks, whose contents this version cannot parse either.
    FinishedChunks,
    MetaPages,
    Checkpoints,
    TreePages,
    WalBlocks,
    Manifest,
}

const PARTS: [Part; 7] = [
    Part::ActiveChunk,
    Part::FinishedChunks,
    Part::MetaPages,
    Part::Checkpoints,
    Part::TreePages,
    Part::WalBlocks,
    Part::Manifest,
];

/// Returns the disk of a member whose checkpoint has finished chunks and an active one.
fn stopped_member() -> MemDisk {
    let mut config = config();
    // A checkpoint always finishes a smaller chunk.
    config.history.chunk_bytes = 16 << 10;
    let (mut disk, _) = killed_member();
    let now = start_time();
    let replica = open::open(config, &mut disk, None, 9 << 40, now).unwrap().replica;
    let mut member = Member { replica, disk, now };
    member.run_until(|replica| replica.raft().is_leader());
    member.write(&Write::Put(Put { key: b"large", value: &[1; 12 << 10], ..Put::default() }));
    member.write(&Write::Put(Put { key: b"next", value: &[1; 5 << 10], ..Put::default() }));
    member.stop()
}

/// Sets the format number of `part`, and corrects the checksums.
fn set_format(disk: &mut MemDisk, part: Part, format: u8) {
    let (_, checkpoint) = engine::salvage::newest_checkpoint(disk).unwrap().unwrap();
    assert!(checkpoint.mark.written > 0);
    let active = (FileName::History(checkpoint.mark.segment), checkpoint.mark.offset as usize);
    for (file, mut content) in contents(disk) {
        for (n, block) in content.chunks_mut(PAGE_SIZE).enumerate() {
            let is_chunk = block.starts_with(b"KTKC");
            let is_active = (file, n * PAGE_SIZE) == active;
            // The offsets of the format and of the checksum, and the bytes that the checksum covers.
            let (format_at, crc_at, covered) = match (part, file) {
                (Part::ActiveChunk, _) if is_active => (4, 12, [0..12, 16..32]),
                (Part::FinishedChunks, _) if is_chunk && !is_active => (4, 12, [0..12, 16..32]),
                (Part::FinishedChunks, FileName::History(_)) if (file, n * PAGE_SIZE) < active => {
                    block.fill(0x55);
                    continue;
                }
                (Part::MetaPages, FileName::Index) if n < 2 => (12, 0, [0..0, 4..PAGE_SIZE]),
                (Part::Checkpoints, FileName::Index) if n < 2 => (48, 0, [0..0, 4..PAGE_SIZE]),
                (Part::TreePages, FileName::Index) if n >= 2 && matches!(block[16..18], [1 | 2, 1]) => {
                    (17, 0, [0..0, 4..PAGE_SIZE])
                }
                (Part::WalBlocks, _) if block.starts_with(b"KontiLog") => (8, 124, [0..0, 0..124]),
                (Part::Manifest, FileName::WalManifest) => (8, 508, [0..0, 0..508]),
                _ => continue,
            };
            block[format_at] = format;
            let crc = crc32fast::hash(&covered.map(|range| &block[range]).concat());
            block[crc_at..crc_at + 4].copy_from_slice(&crc.to_le_bytes());
        }
        disk.put(file, content);
    }
}

/// Checks that neither a start nor an export gets past the format.
fn assert_refused(disk: &mut MemDisk, case: &str) {
    let before = contents(disk);
    let config = Config { has_served: true, ..config() };
    let error = open::open_or_repair(config, disk, None, 3 << 40, start_time()).err().expect(case);
    assert!(!error.is_damage() && error.to_string().contains("the version that wrote it"), "{case}: {error}");
    for accept_data_loss in [false, true] {
        let error = run_export(disk, accept_data_loss).expect_err(case);
        assert!(matches!(error, ExportError::Open(_)), "{case}: {error}");
    }
    let severities: Vec<_> = run_verify(disk).problems.iter().map(|problem| problem.severity).collect();
    assert_eq!(severities, [Severity::OtherVersion], "{case}");
    assert!(contents(disk) == before, "{case}: a file has changed");
}

#[test]
fn intact_file_of_another_format_is_refused_and_unchanged() {
    let intact = stopped_member();
    for part in PARTS {
        for format in [0, 99] {
            let mut disk = intact.clone();
            set_format(&mut disk, part, format);
            assert_refused(&mut disk, &format!("{part:?} of format {format}"));
        }
    }
}

#[test]
fn damage_elsewhere_does_not_replace_a_file_of_another_format() {
    let intact = stopped_member();
    for part in PARTS {
        let mut disk = intact.clone();
        set_format(&mut disk, part, 99);
        let mut quarantined = disk.clone();
        quarantine::begin(&mut quarantined, "a test").unwrap();
        assert_refused(&mut quarantined, &format!("{part:?} in quarantine"));
        let is_history = matches!(part, Part::ActiveChunk | Part::FinishedChunks);
        for (file, _) in disk.list().unwrap() {
            if (is_history && file == FileName::Index)
                || (!is_history && matches!(file, FileName::History(_)))
            {
                disk.run(Op::Remove { file }).unwrap();
            }
        }
        assert_refused(&mut disk, &format!("{part:?} with a missing file"));
    }
}

#[test]
fn chunk_of_another_format_that_a_read_finds_leaves_no_quarantine() {
    let mut disk = stopped_member();
    set_format(&mut disk, Part::FinishedChunks, 99);
    let before = contents(&mut disk);
    let (file, _) = before.iter().find(|(file, _)| matches!(file, FileName::History(_))).unwrap();
    quarantine::begin(&mut disk, &format!("{file} is corrupt")).unwrap();
    let error = open::open_or_repair(config(), &mut disk, None, 3 << 40, start_time()).err().unwrap();
    assert!(!error.is_damage() && contents(&mut disk) == before, "{error}");
}

#[test]
fn flipped_bit_in_a_format_number_is_not_another_format() {
    let mut intact = stopped_member();
    let (slot, checkpoint) = engine::salvage::newest_checkpoint(&mut intact).unwrap().unwrap();
    let page = |no: u32| u64::from(no) * PAGE_SIZE as u64;
    let (segment, _) = intact
        .list()
        .unwrap()
        .into_iter()
        .rfind(|(file, _)| {
            matches!(file, FileName::Wal(_)) && intact.content(*file).unwrap().starts_with(b"KontiLog")
        })
        .unwrap();
    // The last value tells whether the store is damaged. Startup does without the other structures.
    let fields = [
        (FileName::History(checkpoint.mark.segment), checkpoint.mark.offset + 4, true),
        (FileName::Index, page(checkpoint.root.page.0) + 17, true),
        (FileName::Index, page(slot.0) + 12, false),
        (FileName::Index, page(slot.0) + 48, false),
        (segment, 8, false),
        (FileName::WalManifest, 8, false),
    ];
    for (file, offset, is_damage) in fields {
        for bit in [0, 1] {
            let mut disk = intact.clone();
            disk.flip_bit(file, offset, bit);
            assert_eq!(open::check_formats(&mut disk), Ok(()), "{file} at {offset}");
            let error = open::open(config(), &mut disk, None, 3 << 40, start_time()).err();
            assert_eq!(error.map(|error| error.is_damage()), is_damage.then_some(true), "{file} at {offset}");
        }
    }
}
