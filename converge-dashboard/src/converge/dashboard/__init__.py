"""`converge dashboard`: a live view of a store in the browser.

`_pages` renders `pages.html` from the store, `_server` streams the result, and `dashboard.js` patches it into the page.
"""
