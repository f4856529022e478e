#!/usr/bin/env bash
# glommio 0.9.0 on Linux 7.3, ext4: if the first DmaFile that a thread opens starts with a hole, direct writes
# fail with EOPNOTSUPP. glommio tests whether the device can be polled by reading the first block, and the
# kernel completes the read of a hole without asking the device. The decision then holds for all other files
# of that thread. A file without holes, or one that is opened for writing only, works.
#
# Output seen:
#   dense, read-write: ok
#   sparse, read-write: os error 95
#   sparse, write-only: ok
#
# The script needs Rust, and TMPDIR on a disk without poll queues (/sys/block/*/queue/io_poll is 0, which is
# the default for NVMe). It fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cargo init --quiet --name finding --vcs none
cargo add --quiet glommio@=0.9.0
cat >src/main.rs <<'EOF'
use glommio::{LocalExecutor, io::OpenOptions};

fn main() {
    let args: Vec<String> = std::env::args().collect();
    LocalExecutor::default().run(async {
        let mut options = OpenOptions::new();
        let file = options.read(args[2] == "read-write").write(true).dma_open(&args[1]).await.unwrap();
        let mut buffer = file.alloc_dma_buffer(4096);
        buffer.as_bytes_mut().fill(7);
        let mut outcome = file.write_at(buffer, 4096).await;
        if outcome.is_ok() {
            // The second write overwrites an allocated block, as a write to a preallocated log does.
            let mut buffer = file.alloc_dma_buffer(4096);
            buffer.as_bytes_mut().fill(8);
            outcome = file.write_at(buffer, 4096).await;
        }
        let outcome = match outcome {
            Ok(_) => "ok".to_owned(),
            Err(error) => format!("os error {}", error.raw_os_error().unwrap()),
        };
        println!("{}, {}: {outcome}", args[1], args[2]);
        file.close().await.unwrap();
    });
}
EOF
cargo build --quiet --target-dir target

attempt() { # FILE MODE
  rm -f dense sparse
  dd if=/dev/zero of=dense bs=1M count=1 conv=fsync status=none
  truncate --size 1M sparse
  target/debug/finding "$1" "$2"
}
output=$(attempt dense read-write; attempt sparse read-write; attempt sparse write-only)
echo "$output"
[ "$output" = "dense, read-write: ok
sparse, read-write: os error 95
sparse, write-only: ok" ]
