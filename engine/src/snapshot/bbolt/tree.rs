//! Writes a bbolt B+tree bottom-up from sorted rows, emitting each page as soon as it is full.
//!
//! Memory use is one unfinished page per level; a row that is larger than a page is held whole. A branch page
//! follows its children in the file, which bbolt permits.

use super::layout::{self, ELEMENT, HEADER, Kind, PAGE};

/// The output of one or more trees, with sequentially numbered pages.
#[derive(Debug)]
pub struct Pages {
    /// The bytes of the finished pages.
    pub out: Vec<u8>,
    /// The ID of the next page.
    pub next: u64,
}

/// The writer of one bucket's tree.
#[derive(Debug)]
pub struct Tree {
    leaf: Node,
    /// The unfinished branch page of each level, starting with the parent of the leaves.
    branches: Vec<Node>,
}

/// A page being filled.
#[derive(Debug)]
struct Node {
    kind: Kind,
    elements: Vec<Element>,
    /// The concatenated keys and values of the elements.
    data: Vec<u8>,
}

/// A row of a leaf, or a child of a branch. `key_len` and `value_len` are in bytes.
#[derive(Debug)]
struct Element {
    key: usize,
    value: usize,
    /// In a leaf, the flags (1 for a bucket). In a branch, the child's page ID.
    extra: u64,
}

/// A finished page that is to be added to its parent.
struct Child {
    first_key: Vec<u8>,
    id: u64,
}

impl Tree {
    /// Creates an empty tree.
    pub fn new() -> Tree {
        Tree { leaf: Node::new(Kind::Leaf), branches: Vec::new() }
    }

    /// Adds a row. Keys must be added in ascending order.
    pub fn push(&mut self, pages: &mut Pages, key: &[u8], value: &[u8]) {
        self.add(pages, key, value, 0);
    }

    /// Adds to the root bucket an entry for the bucket `name`, whose root page is `root`.
    pub fn push_bucket(&mut self, pages: &mut Pages, name: &str, root: u64) {
        self.add(pages, name.as_bytes(), &layout::bucket(root), 1);
    }

    fn add(&mut self, pages: &mut Pages, key: &[u8], value: &[u8], flags: u64) {
        if !self.leaf.fits(key.len() + value.len()) {
            let child = self.leaf.write(pages);
            self.add_child(pages, 0, child);
        }
        self.leaf.push(key, value, flags);
    }

    fn add_child(&mut self, pages: &mut Pages, level: usize, child: Child) {
        if level == self.branches.len() {
            self.branches.push(Node::new(Kind::Branch));
        }
        if !self.branches[level].fits(child.first_key.len()) {
            let full = self.branches[level].write(pages);
            self.add_child(pages, level + 1, full);
        }
        self.branches[level].push(&child.first_key, &[], child.id);
    }

    /// Writes the unfinished pages and returns the ID of the root page.
    pub fn finish(mut self, pages: &mut Pages) -> u64 {
        let mut child = self.leaf.write(pages);
        let mut level = 0;
        while level < self.branches.len() {
            self.add_child(pages, level, child);
            // A level is created for a full page and then also receives that page's successor, so the root
            // has at least two children.
            assert!(level + 1 < self.branches.len() || self.branches[level].elements.len() > 1);
            child = self.branches[level].write(pages);
            level += 1;
        }
        child.id
    }
}

impl Default for Tree {
    fn default() -> Tree {
        Tree::new()
    }
}

impl Node {
    fn new(kind: Kind) -> Node {
        Node { kind, elements: Vec::new(), data: Vec::new() }
    }

    fn size(&self) -> usize {
        HEADER + self.elements.len() * ELEMENT + self.data.len()
    }

    /// Returns whether an element with `len` bytes of data fits. An empty page accepts an element of any
    /// size.
    fn fits(&self, len: usize) -> bool {
        self.elements.is_empty() || self.size() + ELEMENT + len <= PAGE
    }

    fn push(&mut self, key: &[u8], value: &[u8], extra: u64) {
        self.elements.push(Element { key: key.len(), value: value.len(), extra });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Appends the page to the output and resets the node for the next page.
    fn write(&mut self, pages: &mut Pages) -> Child {
        let count = self.size().div_ceil(PAGE);
        let child = Child {
            first_key: self.elements.first().map_or_else(Vec::new, |first| self.data[..first.key].to_vec()),
            id: pages.next,
        };
        let out = &mut pages.out;
        let end = out.len() + count * PAGE;
        layout::put_header(out, child.id, self.kind, self.elements.len(), count - 1);
        let mut position = self.elements.len() * ELEMENT;
        for element in &self.elements {
            let word = |len: usize| u32::try_from(len).expect("a row must be smaller than 4 GiB");
            let (at, key, value) = (word(position), word(element.key), word(element.value));
            layout::put_words(
                out,
                match self.kind {
                    Kind::Leaf => [element.extra as u32, at, key, value],
                    _ => [at, key, element.extra as u32, (element.extra >> 32) as u32],
                },
            );
            position = position + element.key + element.value - ELEMENT;
        }
        out.extend_from_slice(&self.data);
        out.resize(end, 0);
        pages.next += count as u64;
        self.elements.clear();
        self.data.clear();
        self.data.shrink_to(PAGE);
        child
    }
}
