// The form fields for the options of a queue or a policy.
import { visible } from "../format";
import { inputs, OPTION_SECTIONS, type OptionValues } from "../options";
import { Field, Select } from "./forms";

interface Props {
  values: OptionValues;
  /** What an empty field means. */
  unset: string;
  /** The policy that forces an option, by the option's name. */
  forced?: Record<string, string>;
  sections?: string[];
}

export function OptionFields({ values, unset, forced = {}, sections = Object.keys(OPTION_SECTIONS) }: Props) {
  const fields = (option: string) =>
    inputs(option, values[option]).map(({ name, kind, hint, text }) => {
      const policy = forced[option];
      const field = {
        name,
        label: name,
        defaultValue: text,
        disabled: policy !== undefined,
        hint: policy === undefined ? hint : `Forced by the policy ${visible(policy)}`,
      };
      return Array.isArray(kind) ? (
        <Select {...field} options={{ "": unset, ...Object.fromEntries(kind.map((choice) => [choice, choice])) }} />
      ) : (
        <Field {...field} placeholder={field.disabled ? "" : unset} />
      );
    });
  return (
    <>
      {sections.map((title) => (
        <fieldset class="field-grid">
          <legend>{title}</legend>
          {Object.keys(OPTION_SECTIONS[title] ?? {}).map(fields)}
        </fieldset>
      ))}
    </>
  );
}
