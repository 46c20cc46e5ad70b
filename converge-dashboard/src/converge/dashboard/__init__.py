"""`converge dashboard`: a live view of a store in the browser.

`_pages` renders `_templates` from the store, `_server` streams the result, and `dashboard.js` patches it into the page.
"""
