//! Self-contained HTML pages: the head, and escaping of text.

/// The start of a page, up to the content.
pub fn begin(title: &str) -> String {
    format!("{HTML_HEAD}<title>{}</title></head><body>", escape(title))
}

/// The end of a page, after the content.
pub const END: &str = "</body></html>\n";

/// Escapes text for HTML.
pub fn escape(raw: &str) -> String {
    raw.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

const HTML_HEAD: &str = "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><style>\
    body{font:14px sans-serif;max-width:1040px;margin:2em auto;padding:0 1em}\
    .good{color:#161}.bad{color:#a11}pre{background:#f4f4f4;padding:.5em;overflow-x:auto}\
    th{text-align:left}td,th{padding:.2em .8em .2em 0;vertical-align:top}svg text{font-size:11px}\
    </style>";
