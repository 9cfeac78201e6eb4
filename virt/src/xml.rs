//! Navigation in XML.

use roxmltree::Node;

/// The first child element with this name.
pub fn child<'a, 'input>(parent: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    parent.children().find(|node| node.has_tag_name(name))
}
