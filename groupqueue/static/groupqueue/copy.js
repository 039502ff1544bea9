// Copies a message id to the clipboard when the button next to it is clicked.

document.addEventListener("click", (event) => {
  const button = event.target.closest(".groupqueue button.copy");
  if (!button) {
    return;
  }
  // navigator.clipboard is unavailable on sites that are served over plain HTTP.
  const selection = document.getSelection();
  selection.selectAllChildren(button.parentElement.querySelector("code"));
  if (document.execCommand("copy")) {
    selection.removeAllRanges();
    document.querySelector(".copy.done")?.classList.remove("done");
    button.classList.add("done");
  }
});
