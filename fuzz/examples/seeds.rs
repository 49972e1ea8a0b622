//! Creates the initial corpus of each new target from its seeds.

use std::fs::File;
use std::path::Path;

use raft_kv_fuzz::{all_targets, api, brute_force, targets};

fn main() -> std::io::Result<()> {
    let seeds = [targets::seeds(), api::seeds(), brute_force::seeds()].concat();
    for (target, _) in all_targets() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("corpus/{target}.tar"));
        if path.exists() {
            continue;
        }

        let mut archive = tar::Builder::new(File::create(path)?);
        for (number, (_, bytes)) in seeds.iter().filter(|(of, _)| *of == target).enumerate() {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, format!("seed-{number}"), &bytes[..])?;
        }
        archive.finish()?;
    }
    Ok(())
}
