//! Bounds the time that `(?i)` takes to compile. It visits each character of a class, of which `[\s\S]` has a million.

use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem, Flag, Visitor};

const FOLDS_MAX: usize = 16;
/// Number of characters above which a range is large.
const RANGE_LENGTH_MAX: u32 = 0x4000;

/// Refuses an expression that would fold too many large classes. Syntax errors are left to the compiler.
pub(super) fn check(pattern: &str) -> Result<(), String> {
    let Ok(tree) = ast::parse::Parser::new().parse(pattern) else { return Ok(()) };
    ast::visit(&tree, Folds::default())
}

/// Counts the folds of large classes after the first `(?i)`.
#[derive(Default)]
struct Folds {
    ignores_case: bool,
    /// Whether the class that is being visited has had a large part.
    is_large: bool,
    count: usize,
}

impl Folds {
    fn add(&mut self) -> Result<(), String> {
        self.count += usize::from(self.ignores_case && self.is_large);
        if self.count > FOLDS_MAX {
            return Err(format!(r"`(?i)` precedes more than {FOLDS_MAX} large classes; write `[\s\S]` as `(?s:.)`"));
        }
        Ok(())
    }
}

impl Visitor for Folds {
    type Output = ();
    type Err = String;

    fn finish(self) -> Result<(), String> {
        Ok(())
    }

    fn visit_pre(&mut self, tree: &Ast) -> Result<(), String> {
        let flags = match tree {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        self.ignores_case |= flags.and_then(|flags| flags.flag_state(Flag::CaseInsensitive)) == Some(true);
        self.is_large = matches!(tree, Ast::ClassUnicode(_));
        Ok(())
    }

    fn visit_post(&mut self, tree: &Ast) -> Result<(), String> {
        if matches!(tree, Ast::ClassUnicode(_) | Ast::ClassBracketed(_)) { self.add() } else { Ok(()) }
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<(), String> {
        self.is_large |= match item {
            ClassSetItem::Range(range) => u32::from(range.end.c) - u32::from(range.start.c) > RANGE_LENGTH_MAX,
            ClassSetItem::Perl(class) => class.negated,
            ClassSetItem::Ascii(class) => class.negated,
            ClassSetItem::Bracketed(class) => class.negated,
            ClassSetItem::Unicode(_) => true,
            _ => false,
        };
        if matches!(item, ClassSetItem::Unicode(_) | ClassSetItem::Bracketed(_)) { self.add() } else { Ok(()) }
    }

    fn visit_class_set_binary_op_post(&mut self, _: &ClassSetBinaryOp) -> Result<(), String> {
        self.add()
    }
}
