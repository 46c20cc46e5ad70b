"""The modules behind `page.js`. They have a folder, so that no file of a custom page hides one by chance."""
