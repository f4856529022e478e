//! The shape of the red-black tree that results from a given order of insertions.
//!
//! etcd holds a user's permissions in such a tree, and its decision on an inverted key range depends on that
//! shape. [`GrantedRanges`](super::permission::GrantedRanges) must decide alike, because either server may apply
//! an entry that the other has logged. The insertion is that of Cormen et al., "Introduction to Algorithms", 13.3.

use crate::steps;

/// A search tree whose nodes are the numbers from zero up to their count.
#[derive(Debug)]
pub(super) struct SearchTree {
    root: Option<usize>,
    nodes: Vec<Node>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Node {
    /// The lower and the higher child.
    children: [Option<usize>; 2],
    is_red: bool,
}

impl SearchTree {
    /// Inserts the numbers of `order`, which must be a permutation of `0..order.len()`.
    pub(super) fn new(order: &[usize]) -> SearchTree {
        let mut tree = SearchTree { root: None, nodes: vec![Node::default(); order.len()] };
        for &node in order {
            steps::count();
            tree.insert(node);
        }
        tree
    }

    pub(super) fn root(&self) -> Option<usize> {
        self.root
    }

    /// Returns the lower and the higher child of `node`.
    pub(super) fn children(&self, node: usize) -> [Option<usize>; 2] {
        self.nodes[node].children
    }

    fn insert(&mut self, mut node: usize) {
        let below = |&at: &usize| self.nodes[at].children[side(at, node)];
        let mut path: Vec<usize> = std::iter::successors(self.root, below).collect();
        self.link(path.last().copied(), node);
        self.nodes[node].is_red = true;
        while let [.., grandparent, parent] = path[..]
            && self.nodes[parent].is_red
        {
            path.truncate(path.len() - 2);
            self.nodes[grandparent].is_red = true;
            let uncle = self.nodes[grandparent].children[1 - side(grandparent, parent)];
            if let Some(uncle) = uncle.filter(|&uncle| self.nodes[uncle].is_red) {
                self.nodes[parent].is_red = false;
                self.nodes[uncle].is_red = false;
                node = grandparent;
                continue;
            }
            let mut middle = parent;
            if side(parent, node) != side(grandparent, parent) {
                self.rotate(Some(grandparent), parent, node);
                middle = node;
            }
            self.nodes[middle].is_red = false;
            self.rotate(path.last().copied(), grandparent, middle);
            break;
        }
        if let Some(root) = self.root {
            self.nodes[root].is_red = false;
        }
    }

    /// Lifts `child` above `parent`, whose own parent is `above`.
    fn rotate(&mut self, above: Option<usize>, parent: usize, child: usize) {
        let inner = self.nodes[child].children[side(child, parent)].replace(parent);
        self.nodes[parent].children[side(parent, child)] = inner;
        self.link(above, child);
    }

    fn link(&mut self, parent: Option<usize>, child: usize) {
        match parent {
            Some(parent) => self.nodes[parent].children[side(parent, child)] = Some(child),
            None => self.root = Some(child),
        }
    }
}

/// Returns the position among the children of `parent` of the subtree in which `node` belongs.
fn side(parent: usize, node: usize) -> usize {
    usize::from(node > parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(tree: &SearchTree, node: Option<usize>) -> String {
        match node.map(|node| (node, tree.children(node))) {
            None => "-".into(),
            Some((node, [None, None])) => node.to_string(),
            Some((node, [low, high])) => format!("({} {node} {})", draw(tree, low), draw(tree, high)),
        }
    }

    #[test]
    fn shape_follows_the_order_of_the_insertions() {
        let check = |order: &[usize], expected: &str| {
            let tree = SearchTree::new(order);
            assert_eq!(draw(&tree, tree.root()), expected, "{order:?}");
        };
        check(&[], "-");
        check(&[1, 0], "(0 1 -)");
        for order in [[0, 1, 2], [0, 2, 1], [2, 0, 1], [2, 1, 0]] {
            check(&order, "(0 1 2)");
        }
        check(&[5, 4, 3, 1, 2, 0], "(((0 1 -) 2 3) 4 5)");
        check(&[0, 1, 2, 3, 4, 5, 6, 7], "((0 1 2) 3 (4 5 (- 6 7)))");
    }
}
