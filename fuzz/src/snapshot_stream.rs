//! The frames of a snapshot from a peer that may send anything. The receiver must never create a
//! file outside its directory or write more data than announced. It must accept the snapshot only
//! if every file matches its digest.

use std::collections::BTreeMap;

use arbitrary::{Result, Unstructured};
use aws_lc_rs::digest::{Context, SHA256, digest};
use bytes::{Bytes, BytesMut};
use raft_kv_net::{FileOperation, TransferDecoder};
use raft_kv_types::codec::Wire;

use crate::choices::some_bytes;

const NAMES: [&str; 3] = ["000001.sst", "CURRENT", "MANIFEST-1"];
const ODD_NAMES: [&str; 5] = ["..", "a/b", ".hidden", "", "CURRENT"];
/// The remains of an interrupted transfer.
const PARTIAL_FILE: (&str, &[u8]) = ("CURRENT", b"left");
/// Free space for the snapshot, in bytes.
const FREE_SPACE: u64 = 1000;
/// Maximum number of frames.
const MAX_FRAMES: usize = 100;

/// The state of a correct sender at this point in the stream.
#[derive(Default)]
struct Sender {
    /// The length of each file.
    lens: Vec<u64>,
    number: u32,
    len: u64,
    content: Vec<u8>,
    began: bool,
}

impl Sender {
    /// The next frame, usually the correct one.
    fn frame(&mut self, u: &mut Unstructured) -> Result<Bytes> {
        if u.ratio(1, 16)? {
            return Ok(Bytes::copy_from_slice(some_bytes(u, 40)?));
        }
        let mut out = BytesMut::new();

        if !self.began {
            let at = self.number as usize;
            let name =
                if u.ratio(1, 16)? { *u.choose(&ODD_NAMES)? } else { NAMES[at % NAMES.len()] };
            let len = self.lens.get(at).copied().unwrap_or_default();
            self.len = if u.ratio(1, 32)? { u.arbitrary()? } else { len };
            let resumes = name == PARTIAL_FILE.0 && u.arbitrary()?;
            self.content = if resumes { PARTIAL_FILE.1.to_vec() } else { Vec::new() };
            let from = if u.ratio(1, 16)? { u.arbitrary()? } else { self.content.len() as u64 };
            (name.to_owned(), (self.len, from)).encode(&mut out);
            self.began = true;
        } else if (self.content.len() as u64) < self.len {
            let max_len = (self.len - self.content.len() as u64).min(40) as usize;
            let data = vec![u.arbitrary::<u8>()?; u.int_in_range(1..=max_len)?];
            let place = crc32c::crc32c(&self.number.to_le_bytes());
            let position_sum =
                crc32c::crc32c_append(place, &(self.content.len() as u64).to_le_bytes());
            let sum = crc32c::crc32c_append(position_sum, &data);
            out.extend_from_slice(
                &(if u.ratio(1, 32)? { u.arbitrary()? } else { sum }).to_le_bytes(),
            );
            out.extend_from_slice(&data);
            self.content.extend(data);
        } else {
            let right = Bytes::copy_from_slice(digest(&SHA256, &self.content).as_ref());
            if u.ratio(1, 32)? { Bytes::from_static(b"?") } else { right }.encode(&mut out);
            self.began = false;
            self.number += 1;
        }
        Ok(out.freeze())
    }
}

fn run(u: &mut Unstructured) -> Result<()> {
    let files = u.int_in_range(0..=3)?;
    let lens = (0..files).map(|_| u.int_in_range(5..=40)).collect::<Result<Vec<u64>>>()?;
    let bytes = if u.ratio(1, 32)? { u.arbitrary()? } else { lens.iter().sum() };
    let Ok(mut decoder) = TransferDecoder::new(files, bytes, FREE_SPACE) else {
        assert!(bytes > FREE_SPACE);
        return Ok(());
    };

    let mut context = Context::new(&SHA256);
    context.update(PARTIAL_FILE.1);
    decoder.offer(PARTIAL_FILE.0.into(), PARTIAL_FILE.1.len() as u64, context);

    let mut dir = BTreeMap::from([(PARTIAL_FILE.0.to_owned(), PARTIAL_FILE.1.to_vec())]);
    let (mut sender, mut open, mut digests) =
        (Sender { lens, ..Sender::default() }, None, BTreeMap::<String, Bytes>::new());

    for _ in 0..MAX_FRAMES {
        if !decoder.is_open() {
            let Ok(names) = decoder.finish() else { return Ok(()) };
            assert!(
                digests.keys().all(|name| names.contains(name)),
                "{names:?} does not include all of {digests:?}"
            );

            let sum: usize = names.iter().map(|name| dir[name].len()).sum();
            assert_eq!(
                (names.len(), sum as u64),
                (files as usize, bytes),
                "everything that was announced has arrived"
            );

            for (name, sum) in digests {
                assert_eq!(
                    digest(&SHA256, &dir[&name]).as_ref(),
                    &sum[..],
                    "{name} is not what was sent"
                );
            }
            return Ok(());
        }

        let frame = sender.frame(u)?;
        let Ok(step) = decoder.take(frame.clone()) else { return Ok(()) };
        match step {
            FileOperation::Open { name, from } => {
                assert!(
                    !name.starts_with('.') && !name.contains('/') && !name.is_empty(),
                    "{name:?}"
                );
                let content = dir.entry(name.clone()).or_default();
                assert!(from <= content.len() as u64, "a file continues after its end");
                content.truncate(from as usize);
                open = Some(name);
            }
            FileOperation::Write(data) => {
                let name = open.as_ref().expect("a file is opened first");
                dir.get_mut(name).expect("the file was opened").extend_from_slice(&data);
                let sum: usize = dir.values().map(Vec::len).sum();
                assert!(
                    sum as u64 <= bytes + PARTIAL_FILE.1.len() as u64,
                    "more bytes than were announced"
                );
            }
            FileOperation::Close => {
                let name = open.take().expect("a file is opened first");
                let sum = Bytes::from_bytes(frame).expect("the frame was accepted");
                assert!(digests.insert(name, sum).is_none(), "a file arrived twice");
            }
        }
    }
    Ok(())
}

/// The fuzz target.
pub fn snapshot_stream(bytes: &[u8]) {
    // The stream ends where the input ends.
    let _ = run(&mut Unstructured::new(bytes));
}
