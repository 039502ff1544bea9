// Keeps a table's "select all" checkbox and the checkboxes of its rows in step.

document.addEventListener("change", ({ target }) => {
  const all = target.form?.querySelector(".select-all input");
  if (!all) {
    return;
  }
  const rows = [...target.form.elements].filter((element) => element.name === "selected");
  if (target === all) {
    rows.forEach((row) => (row.checked = all.checked));
  }
  all.checked = rows.every((row) => row.checked);
  all.indeterminate = !all.checked && rows.some((row) => row.checked);
});
