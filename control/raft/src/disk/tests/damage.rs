//! A corrupted file is either refused or yields exactly its original contents.

use weft_rig::random::Random;

use super::*;

/// The disk's unit of writing, in bytes.
const PAGE: usize = 4096;
/// Size of redb's header: two commit slots and the bit that selects one.
const HEADER: usize = 320;

/// The upper 31 bits of the next number.
pub(crate) fn random(seed: &mut Random) -> usize {
    (seed.next() >> 33) as usize
}

fn bytes(disk: &InMemoryBackend) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(disk.len().unwrap()).unwrap()];
    disk.read(0, &mut bytes).unwrap();
    bytes
}

fn of(bytes: &[u8]) -> FillableDisk {
    let filling = FillableDisk::default();
    filling.data.set_len(bytes.len() as u64).unwrap();
    filling.data.write(0, bytes).unwrap();
    filling
}

type State = (Option<u64>, Vec<Vec<u8>>);

fn state(disk: &Disk) -> Result<State, DiskError> {
    Ok((disk.get("vote")?, disk.entries(..)?))
}

/// Returns the stored state and two disk images: one of a running lead, one after a clean shutdown.
fn written() -> (State, [Vec<u8>; 2]) {
    let storage = FillableDisk::default();
    let disk = Disk::open(Arc::new(storage.clone())).unwrap();
    for term in 1..4_u64 {
        let vote = put("vote", &term).unwrap();
        disk.write_once(vec![vote]).unwrap();
        for index in 0..10 {
            let index = 10 * term + index;
            let row = encode(&vec![7_u8; 300]).unwrap();
            let append = Write::Append(vec![(index, row)]);
            disk.write_once(vec![append]).unwrap();
        }
    }
    let vote = put("vote", &4_u64).unwrap();
    disk.write_once(vec![vote]).unwrap();
    let (state, killed) = (state(&disk).unwrap(), bytes(&storage.data));
    drop(disk);
    (state, [killed, bytes(&storage.data)])
}

/// Whether the damaged image is refused. Asserts that it yields `want` otherwise.
fn is_refused(damaged: &[u8], want: &State, how: &str) -> bool {
    let disk = of(damaged);
    let found = Disk::open(Arc::new(disk.clone())).and_then(|disk| state(&disk));
    match found {
        Ok(found) => {
            assert!(found == *want, "{how}: {:?}", found.0);
            false
        }
        Err(_) => {
            assert!(bytes(&disk.data) == damaged, "{how}: it was changed");
            true
        }
    }
}

#[test]
fn a_flipped_bit_is_refused_or_changes_nothing() {
    let (want, images) = written();
    for (image, ended) in images.iter().zip(["killed", "stopped"]) {
        let mut refused = 0;
        let mut seed = Random::new(1);
        let pages = image.chunks(PAGE).enumerate();
        let used = pages.filter(|(_, page)| page.iter().any(|byte| *byte != 0));
        let used: Vec<_> = used.map(|(number, _)| number * PAGE).collect();
        let samples = (0..40).flat_map(|_| used.clone());
        let samples = samples.map(|at| 8 * (at + random(&mut seed) % PAGE) + random(&mut seed) % 8);
        let samples: Vec<_> = samples.collect();
        for bit in (0..8 * HEADER).chain(samples) {
            let mut damaged = image.clone();
            let at = bit / 8;
            damaged[at] ^= 1 << (bit % 8);
            let how = format!("{ended}, byte {at}: {:02x}", damaged[at]);
            refused += usize::from(is_refused(&damaged, &want, &how));
        }
        assert!(refused > 100, "{ended}: {refused}");
        for at in used {
            let mut damaged = image.clone();
            damaged[at..][..PAGE].fill(0);
            is_refused(&damaged, &want, &format!("{ended}, page at {at}"));
        }
    }
}
