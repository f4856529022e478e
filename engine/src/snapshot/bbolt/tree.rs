//! Writes a bbolt B+tree bottom-up from sorted rows, emitting each page as soon as it is full.
//!
//! Memory use is one unfinished page per level; a row that is larger than a page is held whole. A branch page
//! follows its children in the file, which bbolt permits. As in the files that bbolt writes, every branch has
//! at least two children, and it extends into overflow pages if their keys are long.

use super::layout::{self, ELEMENT_LEN, FIRST_PAGE, HEADER_LEN, PAGE_SIZE, PageKind};

/// Minimum number of children of a branch. It makes each level smaller than the one below, however long the
/// keys are.
const BRANCH_CHILDREN_MIN: usize = 2;

/// The output of one or more trees, with sequentially numbered pages.
#[derive(Debug)]
pub struct PageOutput {
    /// The bytes of the finished pages.
    pub out: Vec<u8>,
    /// The ID of the next page.
    pub next: u64,
    /// Whether the pages are only counted, so that `out` stays empty.
    pub(super) is_counting: bool,
}

impl PageOutput {
    /// Creates an output that appends to `out`, starting with the first page after the meta pages.
    pub fn new(out: Vec<u8>) -> PageOutput {
        PageOutput { out, next: FIRST_PAGE, is_counting: false }
    }

    /// Creates an output that only counts its pages.
    pub(super) fn counting() -> PageOutput {
        PageOutput { is_counting: true, ..PageOutput::new(Vec::new()) }
    }
}

/// The writer of one bucket's tree.
#[derive(Debug)]
pub struct TreeWriter {
    leaf: Node,
    /// The unfinished branch page of each level, starting with the parent of the leaves.
    branches: Vec<Node>,
}

/// A page being filled.
#[derive(Debug)]
struct Node {
    kind: PageKind,
    elements: Vec<Element>,
    /// The concatenated keys and values of the elements.
    data: Vec<u8>,
    /// The size of the values that [`TreeWriter::push_lengths`] has left out of `data`, in bytes.
    omitted_bytes: usize,
}

/// A row of a leaf, or a child of a branch. `key_len` and `value_len` are in bytes.
#[derive(Debug)]
struct Element {
    key_len: usize,
    value_len: usize,
    /// In a leaf, the flags (1 for a bucket). In a branch, the child's page ID.
    flags_or_child: u64,
}

/// A finished page that is to be added to its parent.
struct Child {
    first_key: Vec<u8>,
    id: u64,
}

impl TreeWriter {
    /// Creates an empty tree.
    pub fn new() -> TreeWriter {
        TreeWriter { leaf: Node::new(PageKind::Leaf), branches: Vec::new() }
    }

    /// Returns the heap memory that the unfinished pages hold, in bytes.
    pub fn held_bytes(&self) -> usize {
        let nodes = self.branches.iter().chain([&self.leaf]);
        nodes.map(|node| node.data.capacity() + node.elements.capacity() * size_of::<Element>()).sum()
    }

    /// Adds a row. Keys must be added in ascending order.
    pub fn push(&mut self, pages: &mut PageOutput, key: &[u8], value: &[u8]) {
        self.add(pages, key, value, 0);
    }

    /// Counts a row of which only the lengths are known.
    ///
    /// # Panics
    ///
    /// Panics unless the pages are only being counted, or if `key_len` exceeds the size of a page.
    pub(super) fn push_lengths(&mut self, pages: &mut PageOutput, key_len: usize, value_len: usize) {
        assert!(pages.is_counting, "page {} would lack the bytes of a row", pages.next);
        self.make_room(pages, key_len + value_len);
        self.leaf.push(&[0; PAGE_SIZE][..key_len], &[], 0);
        self.leaf.omitted_bytes += value_len;
    }

    /// Adds to the root bucket an entry for the bucket `name`, whose root page is `root`.
    pub fn push_bucket(&mut self, pages: &mut PageOutput, name: &str, root: u64) {
        self.add(pages, name.as_bytes(), &layout::bucket_value(root), 1);
    }

    fn add(&mut self, pages: &mut PageOutput, key: &[u8], value: &[u8], flags: u64) {
        self.make_room(pages, key.len() + value.len());
        self.leaf.push(key, value, flags);
    }

    /// Starts a new leaf unless a row of `len` bytes fits in the current one.
    fn make_room(&mut self, pages: &mut PageOutput, len: usize) {
        if !self.leaf.fits(len) {
            let child = self.leaf.write(pages);
            self.add_child(pages, 0, child);
        }
    }

    fn add_child(&mut self, pages: &mut PageOutput, level: usize, child: Child) {
        if level == self.branches.len() {
            self.branches.push(Node::new(PageKind::Branch));
        }
        let branch = &mut self.branches[level];
        if branch.elements.len() > BRANCH_CHILDREN_MIN && !branch.fits(child.first_key.len()) {
            // Move the last child to the next branch, which then has two children even if no more follow.
            let moved = branch.pop_child();
            let full = branch.write(pages);
            branch.push(&moved.first_key, &[], moved.id);
            self.add_child(pages, level + 1, full);
        }
        self.branches[level].push(&child.first_key, &[], child.id);
    }

    /// Writes the unfinished pages and returns the ID of the root page.
    pub fn finish(mut self, pages: &mut PageOutput) -> u64 {
        let mut child = self.leaf.write(pages);
        let mut level = 0;
        while level < self.branches.len() {
            self.add_child(pages, level, child);
            // A level is created for a full page and then also receives that page's successor.
            assert!(self.branches[level].elements.len() >= BRANCH_CHILDREN_MIN);
            child = self.branches[level].write(pages);
            level += 1;
        }
        child.id
    }
}

impl Default for TreeWriter {
    fn default() -> TreeWriter {
        TreeWriter::new()
    }
}

impl Node {
    fn new(kind: PageKind) -> Node {
        Node { kind, elements: Vec::new(), data: Vec::new(), omitted_bytes: 0 }
    }

    fn size(&self) -> usize {
        HEADER_LEN + self.elements.len() * ELEMENT_LEN + self.data.len() + self.omitted_bytes
    }

    /// Returns whether an element with `len` bytes of data fits. An empty page accepts an element of any
    /// size.
    fn fits(&self, len: usize) -> bool {
        self.elements.is_empty() || self.size() + ELEMENT_LEN + len <= PAGE_SIZE
    }

    fn push(&mut self, key: &[u8], value: &[u8], flags_or_child: u64) {
        self.elements.push(Element { key_len: key.len(), value_len: value.len(), flags_or_child });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Removes the last child of a branch.
    fn pop_child(&mut self) -> Child {
        let last = self.elements.pop().expect("the branch has a child");
        Child { first_key: self.data.split_off(self.data.len() - last.key_len), id: last.flags_or_child }
    }

    /// Appends the page to the output and resets the node for the next page.
    fn write(&mut self, pages: &mut PageOutput) -> Child {
        let count = self.size().div_ceil(PAGE_SIZE);
        let child = Child {
            first_key: self
                .elements
                .first()
                .map_or_else(Vec::new, |first| self.data[..first.key_len].to_vec()),
            id: pages.next,
        };
        if !pages.is_counting {
            self.encode(child.id, count, &mut pages.out);
        }
        pages.next += count as u64;
        self.elements.clear();
        self.data.clear();
        self.data.shrink_to(PAGE_SIZE);
        self.omitted_bytes = 0;
        child
    }

    /// Appends the node to `out` as `count` pages, of which the first has the ID `id`.
    fn encode(&self, id: u64, count: usize, out: &mut Vec<u8>) {
        let end = out.len() + count * PAGE_SIZE;
        layout::put_header(out, id, self.kind, self.elements.len(), count - 1);
        let mut position = self.elements.len() * ELEMENT_LEN;
        for element in &self.elements {
            let word = |len: usize| u32::try_from(len).expect("a row must be smaller than 4 GiB");
            let (at, key, value) = (word(position), word(element.key_len), word(element.value_len));
            layout::put_words(
                out,
                match self.kind {
                    PageKind::Leaf => [element.flags_or_child as u32, at, key, value],
                    _ => [at, key, element.flags_or_child as u32, (element.flags_or_child >> 32) as u32],
                },
            );
            position = position + element.key_len + element.value_len - ELEMENT_LEN;
        }
        out.extend_from_slice(&self.data);
        out.resize(end, 0);
    }
}
