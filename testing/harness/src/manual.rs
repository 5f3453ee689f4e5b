//! The manual: the parts that are generated from the code, and the web site.

mod contents;
pub(crate) mod markdown;
pub(crate) mod references;
pub(crate) mod site;
mod site_links;
