//! The bytes of a file or an object. Zeros take no memory, and a clone shares the rest.

use super::*;

const PAGE: u64 = 64 << 10;
static ZEROS: [u8; PAGE as usize] = [0; PAGE as usize];

/// Pages by their number. A missing page is all zeros.
#[derive(Clone, Default)]
pub struct Content(BTreeMap<u64, Rc<Vec<u8>>>);

/// Divides `len` bytes at `at` among pages: each page's number, the range in it, and the range
/// among the `len` bytes.
fn pieces(at: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let end = at + len as u64;
    (at / PAGE..end.div_ceil(PAGE)).map(move |page| {
        let (from, to) = (at.max(page * PAGE), end.min((page + 1) * PAGE));
        let after = |start: u64| (from - start) as usize..(to - start) as usize;
        (page, after(page * PAGE), after(at))
    })
}

impl Content {
    fn page(&self, page: u64) -> &[u8] {
        self.0.get(&page).map_or(&ZEROS[..], |bytes| &bytes[..])
    }

    pub fn read_into(&self, at: u64, out: &mut [u8]) {
        for (page, in_page, in_out) in pieces(at, out.len()) {
            out[in_out].copy_from_slice(&self.page(page)[in_page]);
        }
    }

    pub fn read(&self, range: &Range<u64>) -> Vec<u8> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.read_into(range.start, &mut bytes);
        bytes
    }

    pub fn write(&mut self, at: u64, data: &[u8]) {
        for (page, in_page, in_data) in pieces(at, data.len()) {
            if self.page(page)[in_page.clone()] != data[in_data.clone()] {
                let bytes = self.0.entry(page).or_insert_with(|| Rc::new(ZEROS.to_vec()));
                Rc::make_mut(bytes)[in_page].copy_from_slice(&data[in_data]);
            }
        }
    }

    /// Makes all bytes from `at` on zeros.
    pub fn truncate(&mut self, at: u64) {
        self.0.retain(|page, _| page * PAGE < at);
        self.write(at, &ZEROS[..(at.next_multiple_of(PAGE) - at) as usize]);
    }

    /// Adds the pages of another stripe.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    pub fn first_difference(&self, other: &Self) -> Option<u64> {
        let pages = self.0.keys().chain(other.0.keys()).copied();
        let page = pages.filter(|page| self.page(*page) != other.page(*page)).min()?;
        let at = self.page(page).iter().zip(other.page(page)).position(|(a, b)| a != b)?;
        Some(page * PAGE + at as u64)
    }
}
