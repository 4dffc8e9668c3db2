// Word count as a Rust programmer would tune it: mapped files, bytes instead of strings, FxHash,
// and a table for each thread. Letters are found 64 bytes at a time, and a word of up to 16 bytes
// is its own key, so counting it follows no pointer. It needs no crate.
//
// build: rustc --edition 2021 -C opt-level=3 -C target-cpu=native -C panic=abort wordcount_tuned.rs
// usage: wordcount_tuned WORKERS OUTPUT INPUT...
use std::collections::HashMap;
use std::ffi::c_void;
use std::fs::File;
use std::hash::{BuildHasherDefault, Hasher};
use std::io::{self, BufWriter, Write};
use std::os::unix::io::AsRawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, ptr, slice, str, thread};

const SPLIT_BYTES: usize = 1 << 20;
const BLOCK: usize = 64;
const SHORT: usize = 16;
const ONES: u64 = 0x0101_0101_0101_0101;
const HIGH_BITS: u64 = ONES * 0x80;

extern "C" {
    fn mmap(at: *mut c_void, size: usize, mode: i32, flags: i32, fd: i32, from: i64) -> *mut c_void;
}

/// Maps a file for the life of the process.
fn map_file(path: &str) -> io::Result<&'static [u8]> {
    const PROT_READ: i32 = 1;
    const MAP_PRIVATE: i32 = 2;
    let file = File::open(path)?;
    let size = file.metadata()?.len() as usize;
    if size == 0 {
        return Ok(&[]);
    }
    // SAFETY: the mapping is never removed, and inputs do not change during a benchmark.
    unsafe {
        let at = mmap(ptr::null_mut(), size, PROT_READ, MAP_PRIVATE, file.as_raw_fd(), 0);
        if at as isize == -1 {
            return Err(io::Error::last_os_error());
        }
        Ok(slice::from_raw_parts(at.cast(), size))
    }
}

/// FxHash: an addition and a multiplication for every eight bytes.
#[derive(Default)]
struct FxHasher(u64);

impl Hasher for FxHasher {
    fn write_u64(&mut self, value: u64) {
        self.0 = self.0.wrapping_add(value).wrapping_mul(0xf135_7aea_2e62_a9c5);
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            self.write_u64(u64::from_le_bytes(padded(chunk)));
        }
    }

    fn finish(&self) -> u64 {
        self.0.rotate_left(26) // the table uses the low bits, but the high ones are mixed best
    }
}

type FxHashMap<K> = HashMap<K, u64, BuildHasherDefault<FxHasher>>;

/// Returns the first N bytes, filled with zeros.
#[inline(always)]
fn padded<const N: usize>(bytes: &[u8]) -> [u8; N] {
    if bytes.len() >= N {
        return bytes[..N].try_into().unwrap();
    }
    let mut all = [0; N];
    all[..bytes.len()].copy_from_slice(bytes);
    all
}

/// A bit for each code point.
struct Letters(Vec<u64>);

impl Letters {
    fn new() -> Self {
        let mut bits = vec![0; char::MAX as usize / 64 + 1];
        let number = |hex| usize::from_str_radix(hex, 16).unwrap();
        for range in LETTERS.split_ascii_whitespace() {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            for code in number(first)..=number(last) {
                bits[code / 64] |= 1 << (code % 64);
            }
        }
        Self(bits)
    }

    /// Returns the bytes of the multi-byte letter that `text` begins with, or 0.
    fn width(&self, text: &[u8]) -> usize {
        let width = text[0].leading_ones() as usize;
        let character = text.get(..width).and_then(|bytes| str::from_utf8(bytes).ok());
        match character.and_then(|one| one.chars().next()).map(|one| one as usize) {
            Some(code) if self.0[code / 64] >> (code % 64) & 1 == 1 => width,
            _ => 0,
        }
    }

    /// Returns a bit for each byte of the first block that belongs to a letter. The last letter
    /// may reach into the next block.
    #[inline(always)]
    fn mask(&self, text: &[u8]) -> u128 {
        let block: [u8; BLOCK] = padded(text);
        let (mut ascii, mut high) = (0, 0);
        for (number, chunk) in block.chunks_exact(8).enumerate() {
            let bytes = u64::from_le_bytes(padded(chunk));
            let lower = bytes & !HIGH_BITS | ONES * 0x20;
            let from_a = lower + ONES * (0x80 - b'a' as u64);
            let after_z = lower + ONES * (0x7f - b'z' as u64);
            ascii |= gather(from_a & !after_z & !bytes) << (8 * number);
            high |= gather(bytes) << (8 * number);
        }
        let mut mask = ascii as u128;
        while high != 0 {
            let at = high.trailing_zeros() as usize;
            let letter = ((1 << self.width(&text[at..])) - 1u128) << at;
            mask |= letter;
            high &= (high - 1) & !(letter as u64);
        }
        mask
    }
}

/// Returns the high bits of eight bytes as one byte.
#[inline(always)]
fn gather(bytes: u64) -> u64 {
    (bytes & HIGH_BITS).wrapping_mul(0x0002_0408_1020_4081) >> 56
}

/// The first 16 bytes of a word as a big-endian number, and the rest. Sorts like the bytes.
type Word = (u128, &'static [u8]);

#[derive(Default)]
struct Counts {
    short: FxHashMap<(u64, u64)>,
    long: FxHashMap<&'static [u8]>,
}

impl Counts {
    #[inline(always)]
    fn add(&mut self, text: &'static [u8], start: usize, end: usize) {
        if end - start > SHORT {
            *self.long.entry(&text[start..end]).or_default() += 1;
            return;
        }
        let kept = u128::MAX >> (8 * (SHORT - (end - start)));
        let key = u128::from_le_bytes(padded(&text[start..])) & kept;
        *self.short.entry((key as u64, (key >> 64) as u64)).or_default() += 1;
    }

    fn count(&mut self, text: &'static [u8], letters: &Letters) {
        // Starts and ends of words alternate. Collecting them first saves mispredicted branches.
        let mut edges = [0; 4096 + BLOCK];
        let (mut found, mut overhang, mut in_word) = (0, 0, 0);
        for at in (0..=text.len()).step_by(BLOCK) {
            let wide = letters.mask(&text[at..]);
            let mask = wide as u64 | overhang;
            let mut changes = mask ^ (mask << 1 | in_word);
            (overhang, in_word) = ((wide >> BLOCK) as u64, mask >> (BLOCK - 1));
            while changes != 0 {
                edges[found] = at + changes.trailing_zeros() as usize;
                found += 1;
                changes &= changes - 1;
            }
            if found > edges.len() - BLOCK || at + BLOCK > text.len() {
                for word in edges[..found].chunks_exact(2) {
                    self.add(text, word[0], word[1]);
                }
                edges[0] = edges[found.saturating_sub(1)];
                found %= 2;
            }
        }
    }

    fn sorted(self) -> Vec<(Word, u64)> {
        let short = self.short.into_iter().map(|((low, high), count)| {
            ((((high as u128) << 64 | low as u128).swap_bytes(), &[][..]), count)
        });
        let long = self.long.into_iter();
        let long = long.map(|(word, n)| ((u128::from_be_bytes(padded(word)), &word[SHORT..]), n));
        let mut all: Vec<_> = short.chain(long).collect();
        all.sort_unstable();
        all
    }
}

/// Cuts a text into splits, each before an ASCII character that is no letter.
fn split(mut text: &'static [u8], splits: &mut Vec<&'static [u8]>) {
    let separates = |at: &usize, text: &[u8]| text[*at] < 0x80 && !text[*at].is_ascii_alphabetic();
    while !text.is_empty() {
        let end = (SPLIT_BYTES..text.len()).find(|at| separates(at, text)).unwrap_or(text.len());
        splits.push(&text[..end]);
        text = &text[end..];
    }
}

fn write_counts(path: &str, sorted: &[(Word, u64)]) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(1 << 20, File::create(path)?);
    for equal in sorted.chunk_by(|one, other| one.0 == other.0) {
        let (first, rest) = equal[0].0;
        out.write_all(&first.to_be_bytes()[..SHORT - first.trailing_zeros() as usize / 8])?;
        out.write_all(rest)?;
        writeln!(out, " {}", equal.iter().map(|(_, count)| count).sum::<u64>())?;
    }
    out.flush()
}

fn main() -> io::Result<()> {
    let arguments: Vec<String> = env::args().collect();
    let workers: usize = arguments[1].parse().expect("WORKERS is a number");
    let mut splits = Vec::new();
    for path in &arguments[3..] {
        split(map_file(path)?, &mut splits);
    }
    let (letters, next) = (Letters::new(), AtomicUsize::new(0));
    let work = || {
        let mut counts = Counts::default();
        while let Some(text) = splits.get(next.fetch_add(1, Ordering::Relaxed)) {
            counts.count(text, &letters);
        }
        counts.sorted()
    };
    let mut all: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    all.sort(); // the stable sort merges the sorted runs of the threads
    write_counts(&arguments[2], &all)
}

/// General category L of Unicode 14.0.0, as in engine. `char::is_alphabetic` would also accept
/// many marks and Roman numerals.
const LETTERS: &str = "
41-5a 61-7a aa b5 ba c0-d6 d8-f6 f8-2c1 2c6-2d1 2e0-2e4 2ec 2ee 370-374 376-377 37a-37d 37f 386
388-38a 38c 38e-3a1 3a3-3f5 3f7-481 48a-52f 531-556 559 560-588 5d0-5ea 5ef-5f2 620-64a 66e-66f
671-6d3 6d5 6e5-6e6 6ee-6ef 6fa-6fc 6ff 710 712-72f 74d-7a5 7b1 7ca-7ea 7f4-7f5 7fa 800-815 81a 824
828 840-858 860-86a 870-887 889-88e 8a0-8c9 904-939 93d 950 958-961 971-980 985-98c 98f-990 993-9a8
9aa-9b0 9b2 9b6-9b9 9bd 9ce 9dc-9dd 9df-9e1 9f0-9f1 9fc a05-a0a a0f-a10 a13-a28 a2a-a30 a32-a33
a35-a36 a38-a39 a59-a5c a5e a72-a74 a85-a8d a8f-a91 a93-aa8 aaa-ab0 ab2-ab3 ab5-ab9 abd ad0 ae0-ae1
af9 b05-b0c b0f-b10 b13-b28 b2a-b30 b32-b33 b35-b39 b3d b5c-b5d b5f-b61 b71 b83 b85-b8a b8e-b90
b92-b95 b99-b9a b9c b9e-b9f ba3-ba4 ba8-baa bae-bb9 bd0 c05-c0c c0e-c10 c12-c28 c2a-c39 c3d c58-c5a
c5d c60-c61 c80 c85-c8c c8e-c90 c92-ca8 caa-cb3 cb5-cb9 cbd cdd-cde ce0-ce1 cf1-cf2 d04-d0c d0e-d10
d12-d3a d3d d4e d54-d56 d5f-d61 d7a-d7f d85-d96 d9a-db1 db3-dbb dbd dc0-dc6 e01-e30 e32-e33 e40-e46
e81-e82 e84 e86-e8a e8c-ea3 ea5 ea7-eb0 eb2-eb3 ebd ec0-ec4 ec6 edc-edf f00 f40-f47 f49-f6c f88-f8c
1000-102a 103f 1050-1055 105a-105d 1061 1065-1066 106e-1070 1075-1081 108e 10a0-10c5 10c7 10cd
10d0-10fa 10fc-1248 124a-124d 1250-1256 1258 125a-125d 1260-1288 128a-128d 1290-12b0 12b2-12b5
12b8-12be 12c0 12c2-12c5 12c8-12d6 12d8-1310 1312-1315 1318-135a 1380-138f 13a0-13f5 13f8-13fd
1401-166c 166f-167f 1681-169a 16a0-16ea 16f1-16f8 1700-1711 171f-1731 1740-1751 1760-176c 176e-1770
1780-17b3 17d7 17dc 1820-1878 1880-1884 1887-18a8 18aa 18b0-18f5 1900-191e 1950-196d 1970-1974
1980-19ab 19b0-19c9 1a00-1a16 1a20-1a54 1aa7 1b05-1b33 1b45-1b4c 1b83-1ba0 1bae-1baf 1bba-1be5
1c00-1c23 1c4d-1c4f 1c5a-1c7d 1c80-1c88 1c90-1cba 1cbd-1cbf 1ce9-1cec 1cee-1cf3 1cf5-1cf6 1cfa
1d00-1dbf 1e00-1f15 1f18-1f1d 1f20-1f45 1f48-1f4d 1f50-1f57 1f59 1f5b 1f5d 1f5f-1f7d 1f80-1fb4
1fb6-1fbc 1fbe 1fc2-1fc4 1fc6-1fcc 1fd0-1fd3 1fd6-1fdb 1fe0-1fec 1ff2-1ff4 1ff6-1ffc 2071 207f
2090-209c 2102 2107 210a-2113 2115 2119-211d 2124 2126 2128 212a-212d 212f-2139 213c-213f 2145-2149
214e 2183-2184 2c00-2ce4 2ceb-2cee 2cf2-2cf3 2d00-2d25 2d27 2d2d 2d30-2d67 2d6f 2d80-2d96 2da0-2da6
2da8-2dae 2db0-2db6 2db8-2dbe 2dc0-2dc6 2dc8-2dce 2dd0-2dd6 2dd8-2dde 2e2f 3005-3006 3031-3035
303b-303c 3041-3096 309d-309f 30a1-30fa 30fc-30ff 3105-312f 3131-318e 31a0-31bf 31f0-31ff 3400-4dbf
4e00-a48c a4d0-a4fd a500-a60c a610-a61f a62a-a62b a640-a66e a67f-a69d a6a0-a6e5 a717-a71f a722-a788
a78b-a7ca a7d0-a7d1 a7d3 a7d5-a7d9 a7f2-a801 a803-a805 a807-a80a a80c-a822 a840-a873 a882-a8b3
a8f2-a8f7 a8fb a8fd-a8fe a90a-a925 a930-a946 a960-a97c a984-a9b2 a9cf a9e0-a9e4 a9e6-a9ef a9fa-a9fe
aa00-aa28 aa40-aa42 aa44-aa4b aa60-aa76 aa7a aa7e-aaaf aab1 aab5-aab6 aab9-aabd aac0 aac2 aadb-aadd
aae0-aaea aaf2-aaf4 ab01-ab06 ab09-ab0e ab11-ab16 ab20-ab26 ab28-ab2e ab30-ab5a ab5c-ab69 ab70-abe2
ac00-d7a3 d7b0-d7c6 d7cb-d7fb f900-fa6d fa70-fad9 fb00-fb06 fb13-fb17 fb1d fb1f-fb28 fb2a-fb36
fb38-fb3c fb3e fb40-fb41 fb43-fb44 fb46-fbb1 fbd3-fd3d fd50-fd8f fd92-fdc7 fdf0-fdfb fe70-fe74
fe76-fefc ff21-ff3a ff41-ff5a ff66-ffbe ffc2-ffc7 ffca-ffcf ffd2-ffd7 ffda-ffdc 10000-1000b
1000d-10026 10028-1003a 1003c-1003d 1003f-1004d 10050-1005d 10080-100fa 10280-1029c 102a0-102d0
10300-1031f 1032d-10340 10342-10349 10350-10375 10380-1039d 103a0-103c3 103c8-103cf 10400-1049d
104b0-104d3 104d8-104fb 10500-10527 10530-10563 10570-1057a 1057c-1058a 1058c-10592 10594-10595
10597-105a1 105a3-105b1 105b3-105b9 105bb-105bc 10600-10736 10740-10755 10760-10767 10780-10785
10787-107b0 107b2-107ba 10800-10805 10808 1080a-10835 10837-10838 1083c 1083f-10855 10860-10876
10880-1089e 108e0-108f2 108f4-108f5 10900-10915 10920-10939 10980-109b7 109be-109bf 10a00
10a10-10a13 10a15-10a17 10a19-10a35 10a60-10a7c 10a80-10a9c 10ac0-10ac7 10ac9-10ae4 10b00-10b35
10b40-10b55 10b60-10b72 10b80-10b91 10c00-10c48 10c80-10cb2 10cc0-10cf2 10d00-10d23 10e80-10ea9
10eb0-10eb1 10f00-10f1c 10f27 10f30-10f45 10f70-10f81 10fb0-10fc4 10fe0-10ff6 11003-11037
11071-11072 11075 11083-110af 110d0-110e8 11103-11126 11144 11147 11150-11172 11176 11183-111b2
111c1-111c4 111da 111dc 11200-11211 11213-1122b 11280-11286 11288 1128a-1128d 1128f-1129d
1129f-112a8 112b0-112de 11305-1130c 1130f-11310 11313-11328 1132a-11330 11332-11333 11335-11339
1133d 11350 1135d-11361 11400-11434 11447-1144a 1145f-11461 11480-114af 114c4-114c5 114c7
11580-115ae 115d8-115db 11600-1162f 11644 11680-116aa 116b8 11700-1171a 11740-11746 11800-1182b
118a0-118df 118ff-11906 11909 1190c-11913 11915-11916 11918-1192f 1193f 11941 119a0-119a7
119aa-119d0 119e1 119e3 11a00 11a0b-11a32 11a3a 11a50 11a5c-11a89 11a9d 11ab0-11af8 11c00-11c08
11c0a-11c2e 11c40 11c72-11c8f 11d00-11d06 11d08-11d09 11d0b-11d30 11d46 11d60-11d65 11d67-11d68
11d6a-11d89 11d98 11ee0-11ef2 11fb0 12000-12399 12480-12543 12f90-12ff0 13000-1342e 14400-14646
16800-16a38 16a40-16a5e 16a70-16abe 16ad0-16aed 16b00-16b2f 16b40-16b43 16b63-16b77 16b7d-16b8f
16e40-16e7f 16f00-16f4a 16f50 16f93-16f9f 16fe0-16fe1 16fe3 17000-187f7 18800-18cd5 18d00-18d08
1aff0-1aff3 1aff5-1affb 1affd-1affe 1b000-1b122 1b150-1b152 1b164-1b167 1b170-1b2fb 1bc00-1bc6a
1bc70-1bc7c 1bc80-1bc88 1bc90-1bc99 1d400-1d454 1d456-1d49c 1d49e-1d49f 1d4a2 1d4a5-1d4a6
1d4a9-1d4ac 1d4ae-1d4b9 1d4bb 1d4bd-1d4c3 1d4c5-1d505 1d507-1d50a 1d50d-1d514 1d516-1d51c
1d51e-1d539 1d53b-1d53e 1d540-1d544 1d546 1d54a-1d550 1d552-1d6a5 1d6a8-1d6c0 1d6c2-1d6da
1d6dc-1d6fa 1d6fc-1d714 1d716-1d734 1d736-1d74e 1d750-1d76e 1d770-1d788 1d78a-1d7a8 1d7aa-1d7c2
1d7c4-1d7cb 1df00-1df1e 1e100-1e12c 1e137-1e13d 1e14e 1e290-1e2ad 1e2c0-1e2eb 1e7e0-1e7e6
1e7e8-1e7eb 1e7ed-1e7ee 1e7f0-1e7fe 1e800-1e8c4 1e900-1e943 1e94b 1ee00-1ee03 1ee05-1ee1f
1ee21-1ee22 1ee24 1ee27 1ee29-1ee32 1ee34-1ee37 1ee39 1ee3b 1ee42 1ee47 1ee49 1ee4b 1ee4d-1ee4f
1ee51-1ee52 1ee54 1ee57 1ee59 1ee5b 1ee5d 1ee5f 1ee61-1ee62 1ee64 1ee67-1ee6a 1ee6c-1ee72
1ee74-1ee77 1ee79-1ee7c 1ee7e 1ee80-1ee89 1ee8b-1ee9b 1eea1-1eea3 1eea5-1eea9 1eeab-1eebb
20000-2a6df 2a700-2b738 2b740-2b81d 2b820-2cea1 2ceb0-2ebe0 2f800-2fa1d 30000-3134a
";
